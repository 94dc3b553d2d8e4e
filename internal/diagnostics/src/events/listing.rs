//! Selects the events of a request. Pure.

use super::kind::{self, group};
use super::store_list;
use rdb_proto::events::{Event, ListEventsRequest, ListEventsResponse, Severity};
use rdb_runtime::error::Error;
use rdb_types::NamespaceName;
use std::collections::BTreeMap;

const DEFAULT_LIMIT: u32 = 100;
/// The size of a full log.
pub const MAX_LIMIT: u32 = 10_000;
/// Stores that report the same fault within this time have seen one event.
const SAME_EVENT_MS: u64 = 10_000;

/// Rejects filters that are mistakes, so that an empty result means that nothing happened.
pub fn validate(request: &ListEventsRequest) -> Result<(), Error> {
    let is_known = |name: &String| kind::ALL.iter().any(|kind| selects(name, kind.name));
    if let Some(unknown) = request.kinds.iter().find(|name| !is_known(name)) {
        let all = kind::ALL.iter().map(|kind| kind.name);
        let mut known = Vec::from_iter(all.clone().filter(|name| selects(group(unknown), name)));
        if known.is_empty() {
            known.extend(all.map(group));
            known.dedup();
        }
        let unknown: String = unknown.chars().take(64).collect();
        let text = format!("{unknown:?} is not a kind of event: use {}", known.join(", "));
        return Err(Error::invalid("kinds", text));
    }
    if request.kinds.len() > kind::ALL.len() * 2 {
        return Err(Error::invalid("kinds", "too many kinds: name each one once"));
    }
    if Severity::try_from(request.min_severity).is_err() {
        return Err(Error::invalid("min_severity", "the severity is unknown"));
    }
    if !request.namespace.is_empty() {
        NamespaceName::parse(&request.namespace)
            .map_err(|error| Error::invalid("namespace", error.to_string()))?;
    }
    if request.until_ms.is_some_and(|until_ms| until_ms < request.since_ms) {
        return Err(Error::invalid("until_ms", "until is before since: swap them"));
    }
    if request.limit > MAX_LIMIT {
        let error = Error::invalid("limit", format!("the limit is at most {MAX_LIMIT}"));
        return Err(error.with("limit", MAX_LIMIT));
    }
    Ok(())
}

/// The newest of `events` that match a valid request, oldest first.
pub fn select(mut events: Vec<Event>, request: &ListEventsRequest) -> ListEventsResponse {
    events.sort_unstable_by(|a, b| (a.time_ms, &a.id).cmp(&(b.time_ms, &b.id)));
    let mut events = combine(events);
    events.retain(|event| matches(event, request));
    let limit = if request.limit == 0 { DEFAULT_LIMIT } else { request.limit };
    let omitted = events.len().saturating_sub(limit as usize);
    events.drain(..omitted);
    for event in events.iter_mut().filter(|event| !event.seen_by.is_empty()) {
        event.seen_by.sort_unstable();
        event.message += &format!(", as seen by {}", store_list(&event.seen_by));
    }
    ListEventsResponse { events, omitted: omitted as u32, missing: Vec::new() }
}

fn selects(filter: &str, kind: &str) -> bool {
    filter.eq_ignore_ascii_case(kind) || filter.eq_ignore_ascii_case(group(kind))
}

fn matches(event: &Event, request: &ListEventsRequest) -> bool {
    let ListEventsRequest { since_ms, until_ms, kinds, namespace, store_id, .. } = request;
    (*since_ms..=until_ms.unwrap_or(u64::MAX)).contains(&event.time_ms)
        && (kinds.is_empty() || kinds.iter().any(|name| selects(name, &event.kind)))
        && event.severity >= request.min_severity
        && (namespace.is_empty() || *namespace == event.namespace)
        && (*store_id == 0 || *store_id == event.store_id || event.seen_by.contains(store_id))
}

/// Combines several stores' reports of one fault into the first. `sorted` is in order of time.
fn combine(sorted: Vec<Event>) -> Vec<Event> {
    let mut events: Vec<Event> = Vec::with_capacity(sorted.len());
    let mut latest = BTreeMap::new();
    for event in sorted {
        if let [witness] = event.seen_by[..] {
            let subject = (event.kind.clone(), event.store_id, event.region_id);
            if let Some(first) = latest.get(&subject).and_then(|at: &usize| events.get_mut(*at))
                && event.time_ms - first.time_ms <= SAME_EVENT_MS
                && !first.seen_by.contains(&witness)
            {
                first.seen_by.push(witness);
                continue;
            }
            latest.insert(subject, events.len());
        }
        events.push(event);
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::history::tests::event;

    type Edit = fn(&mut ListEventsRequest);

    fn request(edit: Edit) -> ListEventsRequest {
        let mut request = ListEventsRequest::default();
        edit(&mut request);
        request
    }

    #[test]
    fn filters_select_and_the_limit_keeps_the_newest() {
        let events = vec![
            Event { severity: 2, seen_by: vec![2], ..event("quorum.lost", "c", 30) },
            Event { store_id: 2, ..event("election.won", "a", 10) },
            Event { severity: 1, namespace: "shop".into(), ..event("switch.aborted", "b", 20) },
        ];
        let cases: [(Edit, &str, u32); 9] = [
            (|_| (), "abc", 0),
            (|it| it.since_ms = 20, "bc", 0),
            (|it| it.until_ms = Some(20), "ab", 0),
            (|it| it.kinds = vec!["Switch".into(), "election.won".into()], "ab", 0),
            (|it| it.kinds = vec!["switch.started".into()], "", 0),
            (|it| it.min_severity = 1, "bc", 0),
            (|it| it.namespace = "shop".into(), "b", 0),
            (|it| it.store_id = 2, "ac", 0),
            (|it| (it.limit, it.store_id) = (1, 2), "c", 1),
        ];
        for (edit, ids, omitted) in cases {
            let request = request(edit);
            validate(&request).unwrap();
            let found = select(events.clone(), &request);
            let found_ids: String = found.events.into_iter().map(|event| event.id).collect();
            assert_eq!((&*found_ids, found.omitted), (ids, omitted), "{request:?}");
        }
    }

    #[test]
    fn mistaken_filters_are_rejected() {
        let cases: [(Edit, &str); 7] = [
            (|it| it.kinds = vec!["elections".into()], "use cluster, election, quorum, store,"),
            (|it| it.kinds = vec!["quorum.gone".into()], "use quorum.lost, quorum.restored"),
            (|it| it.kinds = vec!["store".into(); 1000], "too many"),
            (|it| it.min_severity = 3, "severity"),
            (|it| it.namespace = "No Such".into(), "namespace"),
            (|it| (it.since_ms, it.until_ms) = (2, Some(1)), "before"),
            (|it| it.limit = MAX_LIMIT + 1, "at most"),
        ];
        for (edit, text) in cases {
            let error = validate(&request(edit)).unwrap_err();
            assert!(error.message.contains(text), "{error}");
        }
    }

    #[test]
    fn one_outage_is_listed_once_and_a_repeated_one_again() {
        let report = |(time_ms, store_id, witness)| Event {
            store_id,
            seen_by: vec![witness],
            ..event("store.unreachable", time_ms, time_ms)
        };
        let reports = [(0, 3, 2), (50, 1, 3), (90, 3, 1), (5_000, 3, 1), (60_000, 3, 2)];
        let found = select(reports.map(report).into(), &ListEventsRequest::default()).events;
        let found = Vec::from_iter(found.iter().map(|it| (it.time_ms, &it.seen_by[..])));
        assert_eq!(found, [(0, &[1, 2][..]), (50, &[3]), (5_000, &[1]), (60_000, &[2])]);
    }
}
