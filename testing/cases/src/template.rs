//! Turns a template into random commands.

use super::Args;
use super::cases::WORDS;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::str::Chars;

pub(super) fn expand(rng: &mut StdRng, template: &str, words: &[(&str, &[&str])]) -> Vec<Args> {
    let mut commands = vec![Args::new()];
    for word in choose(rng, &mut template.chars()).split_whitespace() {
        let arg = match word.split_at_checked(1) {
            Some((";", "")) => {
                commands.push(Args::new());
                continue;
            }
            Some(("@", at)) => commands[0][at.parse::<usize>().unwrap()].clone(),
            Some(("$", name)) if !name.is_empty() => {
                let class = words.iter().chain(WORDS).find(|(class, _)| *class == name);
                let (_, class) = class.unwrap_or_else(|| panic!("no class {word} for {template}"));
                class.choose(rng).unwrap().chars().map(|it| u8::try_from(it).unwrap()).collect()
            }
            _ => word.into(),
        };
        commands.last_mut().unwrap().push(arg);
    }
    commands.retain(|args| !args.is_empty());
    commands
}

/// Reads to the end of a group, and returns one of its alternatives.
fn choose(rng: &mut StdRng, text: &mut Chars) -> String {
    let (mut alternatives, mut current) = (Vec::new(), String::new());
    while let Some(next) = text.next() {
        match next {
            '{' | '[' => {
                let inner = choose(rng, text);
                current.extend((next == '{' || rng.random()).then_some(inner));
            }
            '}' | ']' => break,
            '|' => alternatives.push(std::mem::take(&mut current)),
            _ => current.push(next),
        }
    }
    alternatives.push(current);
    alternatives.swap_remove(rng.random_range(0..alternatives.len()))
}
