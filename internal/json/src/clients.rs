//! JSON types for the list of Redis connections.

use super::StoreError;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use utoipa::ToSchema;

const MAX_CLIENTS: usize = 1000;

/// The Redis connections of all stores.
#[derive(Debug, Serialize, ToSchema)]
pub struct Clients {
    /// The fields of `CLIENT LIST` for each connection. Those that have sent most commands come first.
    clients: Vec<BTreeMap<String, String>>,
    /// The number of connections beyond the first 1,000.
    omitted: usize,
    missing: Vec<StoreError>,
}

impl Clients {
    /// Takes each store's id, with its lines of `CLIENT LIST` or its error.
    pub fn new(stores: Vec<(u32, Result<Vec<String>, String>)>) -> Clients {
        let (mut lines, mut missing) = (Vec::new(), Vec::new());
        for (store_id, listed) in stores {
            match listed {
                Ok(more) => lines.extend(more),
                Err(error) => missing.push(StoreError { store_id, error }),
            }
        }
        lines.sort_by_cached_key(|line| {
            let commands = fields(line).find(|(name, _)| *name == "tot-cmds");
            Reverse(commands.and_then(|(_, count)| count.parse::<u64>().ok()))
        });
        let clients = lines.iter().take(MAX_CLIENTS).map(|line| {
            fields(line).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        });
        let omitted = lines.len().saturating_sub(MAX_CLIENTS);
        Clients { clients: clients.collect(), omitted, missing }
    }
}

fn fields(line: &str) -> impl Iterator<Item = (&str, &str)> {
    line.split(' ').filter_map(|field| field.split_once('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_connections_are_listed() {
        let lines = (0..1002).map(|count| format!("name=tot-cmds=7 tot-cmds={count}"));
        let Clients { clients, omitted, .. } = Clients::new(vec![(1, Ok(lines.collect()))]);
        assert_eq!((clients.len(), omitted), (1000, 2));
        assert_eq!([&clients[0]["name"], &clients[0]["tot-cmds"]], ["tot-cmds=7", "1001"]);
    }
}
