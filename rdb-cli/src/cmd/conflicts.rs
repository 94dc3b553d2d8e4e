//! `flaredb conflicts`: lists, restores and dismisses writes that lost to concurrent writes.

mod steps;

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use rdb_client::ConflictSelection;
use rdb_proto::raft::{
    Conflict, ConflictElement, DismissConflictsResponse, RestoreConflictResponse,
};
use rdb_server::json;
use rdb_status::text::utc;
use serde_json::json;
use std::process::ExitCode;

/// Arguments of `conflicts`.
#[derive(Args, Debug)]
pub(crate) struct Conflicts {
    /// The namespace
    name: String,
    /// Only keys with this prefix
    #[arg(long, global = true, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Decode --prefix from base64
    #[arg(long, global = true)]
    base64_key: bool,
    /// Maximum number of conflicts, or 0 for all
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: u32,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Restore a losing value as a new write
    ///
    /// The value becomes the newest version, keeps its expiry time, and leaves the conflict log. If the
    /// key may have been written after the conflict, the conflict is skipped and stays listed.
    /// Restoring an element of a hash, a set or a sorted set leaves the other elements as they are.
    Restore {
        /// The conflict's id, as listed
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        id: Option<String>,
        /// Restore all conflicts, or all that match --prefix
        #[arg(long)]
        all: bool,
        /// Skip keys that were written after the conflict (the default)
        #[arg(long)]
        if_untouched: bool,
        /// Replace later writes too; they are not kept
        #[arg(long, conflicts_with = "if_untouched")]
        overwrite: bool,
    },
    /// Remove a conflict from the log without changing the key
    ///
    /// The losing value cannot be restored afterwards.
    Dismiss {
        /// The conflict's id, as listed
        #[arg(required_unless_present_any = ["all", "dropped"], conflicts_with = "all")]
        id: Option<String>,
        /// Dismiss all conflicts, or all that match --prefix
        #[arg(long)]
        all: bool,
        /// Acknowledge the conflicts that the log had no space for, so that they are no longer reported
        #[arg(long, conflicts_with_all = ["id", "all", "prefix"])]
        dropped: bool,
    },
}

const CONFLICT: &[&str] = &["ID", "KEY", "LOST", "VERSION", "TO VERSION", "STORES", "WHY"];
const RESTORED: &[&str] = &["RESTORED", "SKIPPED"];
const DISMISSED: &[&str] = &["DISMISSED"];

impl Conflicts {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match &self.action {
            None => self.list(shared).await?,
            Some(Action::Restore { id, overwrite, .. }) => {
                let (prefix, client) = (self.selected_prefix(id.is_some())?, shared.client()?);
                let restore = async |it| client.restore_conflicts(&self.name, it, !overwrite).await;
                let done = match id {
                    Some(id) => restore(ConflictSelection::id(id)).await?,
                    None => {
                        match steps::run("restored", ConflictSelection::prefix(prefix), restore)
                            .await?
                        {
                            Ok(done) => done,
                            Err(code) => return Ok(code),
                        }
                    }
                };
                let restored = RestoreConflictResponse {
                    restored: done.count,
                    skipped: done.skipped,
                    warnings: done.warnings.iter().map(|it| with_flag_names(it)).collect(),
                };
                show(shared, RESTORED, restored_item(&restored), &restored.warnings)?;
                // Skipping a conflict that was named explicitly is an error.
                if id.is_some() && restored.restored == 0 {
                    return Ok(ExitCode::from(exit::ERROR));
                }
            }
            Some(Action::Dismiss { dropped: true, .. }) => {
                let dismissed = shared.client()?.acknowledge_dropped_conflicts(&self.name).await?;
                let dismissed = DismissConflictsResponse { dismissed, warnings: Vec::new() };
                show(shared, DISMISSED, dismissed_item(&dismissed), &[])?;
            }
            Some(Action::Dismiss { id, .. }) => {
                let (prefix, client) = (self.selected_prefix(id.is_some())?, shared.client()?);
                let dismiss = async |it| client.dismiss_conflicts(&self.name, it).await;
                let done = match id {
                    Some(id) => dismiss(ConflictSelection::id(id)).await?,
                    None => {
                        match steps::run("dismissed", ConflictSelection::prefix(prefix), dismiss)
                            .await?
                        {
                            Ok(done) => done,
                            Err(code) => return Ok(code),
                        }
                    }
                };
                let dismissed =
                    DismissConflictsResponse { dismissed: done.count, warnings: done.warnings };
                show(shared, DISMISSED, dismissed_item(&dismissed), &dismissed.warnings)?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    fn prefix(&self) -> Result<Bytes, Error> {
        let prefix = self.prefix.as_deref().unwrap_or_default();
        text::argument("--prefix", prefix, self.base64_key)
    }

    /// The prefix of a restore or a dismissal, after checking that the flags fit together.
    fn selected_prefix(&self, has_id: bool) -> Result<Bytes, Error> {
        if self.limit > 0 {
            let text = "--limit applies only to listing; give an id, or use --prefix with --all";
            return Err(Error::Usage(text.to_owned()));
        }
        if has_id && self.prefix.is_some() {
            let text = "--prefix requires --all and cannot be combined with an id";
            return Err(Error::Usage(text.to_owned()));
        }
        self.prefix()
    }

    async fn list(&self, shared: &Shared) -> Result<(), Error> {
        let prefix = self.prefix()?;
        let client = shared.client()?;
        let listing = client.list_conflicts(&self.name, prefix, self.limit);
        let mut listing = listing.await?;
        let mut out = Output::list(shared.output, CONFLICT);
        loop {
            match listing.next().await {
                Ok(Some(conflict)) => out.add(conflict_item(&conflict))?,
                Ok(None) => break,
                Err(error) => {
                    // Print the entries received before the failure, and close the JSON array.
                    out.end()?;
                    return Err(error.into());
                }
            }
        }
        out.end()?;
        if listing.dropped() > 0 {
            exit::note(&format!(
                "flaredb: the log had no space for {} more at least, which cannot be restored. It keeps 64 for each key, and --conflict-log in all. Acknowledge this with `flaredb conflicts {} dismiss --dropped`",
                listing.dropped(),
                self.name
            ));
        }
        let missing = listing.missing_stores();
        if !missing.is_empty() {
            let missing: Vec<String> = missing.iter().map(u32::to_string).collect();
            exit::note(&format!(
                "flaredb: store {} does not answer; conflicts recorded only there are not listed",
                missing.join(", ")
            ));
        }
        Ok(())
    }
}

/// Replaces the name of a request's field in a store's warning with that of the flag.
fn with_flag_names(warning: &str) -> String {
    warning.replace("with overwrite", "with --overwrite")
}

/// Names an element in a table cell.
pub(super) fn describe_element(element: &ConflictElement) -> String {
    let part = if element.r#type == "hash" { "field" } else { "member" };
    let (key, name) = (text::cell(&element.key), text::cell(&element.name));
    format!("{key} ({} {part} {name})", element.r#type)
}

/// The losing value of an element, and its current one.
fn element_values(element: &ConflictElement) -> String {
    let show = |value: &Bytes| match element.r#type.as_str() {
        "set" => "(a member)".to_owned(),
        _ => text::cell(value),
    };
    let lost = element.value.as_ref().map_or_else(|| "(a removal)".to_owned(), show);
    let now = match (&element.current_value, element.current_type.as_str()) {
        (Some(value), _) => show(value),
        (None, "") => "unknown".to_owned(),
        (None, kind) if kind == "none" || kind == element.r#type => "absent".to_owned(),
        (None, kind) => format!("the key is a {kind}"),
    };
    format!("{lost} (now: {now})")
}

fn conflict_item(conflict: &Conflict) -> Item {
    let (key, mut lost) = match &conflict.element {
        Some(element) => (describe_element(element), element_values(element)),
        None if conflict.deletion => (text::cell(&conflict.key), "(a deletion)".to_owned()),
        None => (text::cell(&conflict.key), text::cell(&conflict.value)),
    };
    let stores: Vec<String> = conflict.stores.iter().map(u32::to_string).collect();
    let why = if conflict.set_aside {
        format!("quarantined: {}", conflict.reason)
    } else {
        conflict.reason.clone()
    };
    let mut json = json!(json::Conflict::from(conflict.clone()));
    if conflict.expires_at_ms > 0 {
        lost = format!("{lost} (until {})", utc(conflict.expires_at_ms));
    } else if let Some(fields) = json.as_object_mut() {
        // Unlike HTTP, the CLI omits the expiry of a write that has none.
        fields.remove("expires_at_ms");
    }
    Item {
        row: vec![
            conflict.id.clone(),
            key,
            lost,
            conflict.version.to_string(),
            // A write that a switch quarantined has no winner.
            match conflict.winner_version {
                0 => "-".to_owned(),
                version => version.to_string(),
            },
            stores.join(","),
            why,
        ],
        json,
        raw: conflict.id.clone().into_bytes(),
    }
}

fn restored_item(restored: &RestoreConflictResponse) -> Item {
    Item {
        row: vec![restored.restored.to_string(), restored.skipped.to_string()],
        json: json!(json::Restored::from(restored.clone())),
        raw: restored.restored.to_string().into_bytes(),
    }
}

fn dismissed_item(response: &DismissConflictsResponse) -> Item {
    let count = response.dismissed.to_string();
    Item {
        json: json!(json::Dismissed::from(response.clone())),
        raw: count.clone().into_bytes(),
        row: vec![count],
    }
}

/// Prints a result. JSON includes the warnings; in other formats they go to stderr.
fn show(
    shared: &Shared,
    header: &'static [&'static str],
    item: Item,
    warnings: &[String],
) -> Result<(), Error> {
    let mut out = Output::one(shared.output, header);
    out.add(item)?;
    let is_text = out.is_text();
    out.end()?;
    for warning in warnings.iter().filter(|_| is_text) {
        exit::note(&format!("flaredb: {warning}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_never_expires_shows_no_expiry() {
        let item = conflict_item(&Conflict { value: "v".into(), ..Conflict::default() });
        assert_eq!(item.row[2], "v");
        assert_eq!(item.json.get("expires_at_ms"), None);
    }

    #[test]
    fn an_element_shows_its_key_its_name_and_what_is_there_now() {
        for (current_type, current_value, now) in [
            ("zset", Some("2"), "2"),
            ("none", None, "absent"),
            ("list", None, "the key is a list"),
        ] {
            let element = ConflictElement {
                key: "rank".into(),
                r#type: "zset".into(),
                name: "ada".into(),
                value: Some("1.5".into()),
                current_type: current_type.into(),
                current_value: current_value.map(Bytes::from),
                ..ConflictElement::default()
            };
            let item = conflict_item(&Conflict { element: Some(element), ..Conflict::default() });
            assert_eq!(item.row[1], "rank (zset member ada)");
            assert_eq!(item.row[2], format!("1.5 (now: {now})"));
            assert_eq!(
                [&item.json["key"], &item.json["element"]["key"]],
                [&json!(""), &json!("rank")]
            );
        }
    }
}
