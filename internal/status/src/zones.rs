//! Finds zone names that are probably mistakes. Each counts as a further zone, which lets a real one hold a majority.

use crate::text;
use std::collections::BTreeMap;

/// Returns warnings about missing names, and about names that differ only in case or punctuation.
pub fn mistakes<'a>(stores: impl IntoIterator<Item = (u32, &'a str)>) -> Vec<String> {
    let mut zones: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for (store, zone) in stores {
        zones.entry(zone).or_default().push(store);
    }
    let missing = zones.remove("").filter(|_| !zones.is_empty()).map(|stores| {
        let stores = text::stores(&stores);
        format!("stores without a zone count as one zone: restart {stores} with --zone")
    });
    let mut spellings: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (zone, stores) in zones {
        let spelling = format!("{zone:?} ({})", text::stores(&stores));
        spellings.entry(normalize(zone)).or_default().push(spelling);
    }
    let similar = spellings.into_values().filter(|it| it.len() > 1).map(|it| {
        let names = it.join(" and ");
        format!("{names} count as different zones: if they are one, restart its stores with the same --zone")
    });
    missing.into_iter().chain(similar).collect()
}

/// Keeps a separator between digits, because racks `1-11` and `11-1` differ.
fn normalize(zone: &str) -> String {
    let is_digit = |c: char| c.is_ascii_digit();
    zone.to_lowercase().split(['-', '_', '.']).fold(String::new(), |name, part| {
        let separator =
            if name.ends_with(is_digit) && part.starts_with(is_digit) { "-" } else { "" };
        name + separator + part
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_and_nearly_equal_names_are_mistakes() {
        let of = |zones: &[&'static str]| mistakes((1..).zip(zones.iter().copied())).join("\n");
        for zones in [["", ""], ["a", "a"], ["eu-1a", "eu-1b"], ["1-11", "11-1"]] {
            assert_eq!(of(&zones), "");
        }
        assert!(of(&["a", "", ""]).contains("restart stores 2, 3 with --zone"));
        let similar = of(&["eu-1a", "EU_1A", "eu-1a", "eu1a"]);
        assert!(
            similar.starts_with(r#""EU_1A" (store 2) and "eu-1a" (stores 1, 3) and "eu1a""#),
            "{similar}"
        );
    }
}
