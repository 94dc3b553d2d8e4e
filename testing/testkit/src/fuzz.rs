//! A seeded mutation fuzzer for decoders. It is not coverage-guided: mutants that the decoder accepts are mutated further.
//!
//! A test runs a few hundred inputs. With `FUZZ_SECONDS` set (`make fuzz`), it runs for that long.

use crate::rng::Rng;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

const QUICK_INPUTS: u64 = 300;
const MAX_CORPUS: usize = 256;
const MAX_INPUT_BYTES: usize = 1 << 17;

/// Calls `decode` with mutants of `seeds`. It returns `Some` if it accepts the input, and panics on a violation.
///
/// # Panics
/// If `decode` does, rejects a seed, or accepts every mutant.
#[allow(clippy::print_stdout, reason = "a long run reports how much it tried")]
pub fn fuzz(seeds: &[Vec<u8>], decode: impl Fn(&[u8]) -> Option<()>) {
    assert!(seeds.iter().all(|seed| decode(seed).is_some()), "a seed is invalid");
    let seconds = std::env::var("FUZZ_SECONDS").ok().and_then(|text| text.parse().ok());
    let until = Instant::now() + Duration::from_secs(seconds.unwrap_or(0));
    let (mut rng, mut corpus, mut inputs, mut accepted) = (Rng::new(1), seeds.to_vec(), 0, 0);
    while inputs < QUICK_INPUTS || Instant::now() < until {
        let mut below = |bound: usize| rng.below(bound as u64) as usize;
        let pool = if below(2) == 0 { seeds } else { &corpus };
        let mut input = pool[below(pool.len())].clone();
        for _ in 0..=below(3) {
            mutate(&mut input, &corpus[below(corpus.len())], &mut below);
        }
        inputs += 1;
        match catch_unwind(AssertUnwindSafe(|| decode(&input))) {
            Ok(None) => {}
            Ok(Some(())) => {
                accepted += 1;
                corpus.push(input);
                if corpus.len() > MAX_CORPUS {
                    corpus.swap_remove(below(MAX_CORPUS));
                }
            }
            Err(panic) => {
                println!("input {inputs}: b\"{}\"", input.escape_ascii());
                resume_unwind(panic);
            }
        }
    }
    println!("{inputs} inputs, {accepted} accepted");
    assert!(accepted < inputs, "the decoder accepts anything");
}

fn mutate(input: &mut Vec<u8>, other: &[u8], below: &mut impl FnMut(usize) -> usize) {
    let (start, from) = (below(input.len() + 1), below(other.len() + 1));
    let end = input.len().min(start + 1 + below(8));
    let insert = match below(7) {
        0 => return input.truncate(start),
        1 => input[start..end].iter().map(|byte| byte ^ (1 << below(8))).collect(),
        2 => {
            return input.iter_mut().skip(start).take(1).for_each(|byte| *byte = below(256) as u8);
        }
        3 => vec![[0, 1, 0x7f, 0x80, 0xff][below(5)]; end - start],
        4 => vec![0xff; below(12)],
        5 => other[from..other.len().min(from + below(64))].to_vec(),
        _ => Vec::new(),
    };
    input.splice(start..end, insert);
    input.truncate(MAX_INPUT_BYTES);
}
