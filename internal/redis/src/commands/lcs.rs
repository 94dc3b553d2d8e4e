//! `LCS`: the longest common subsequence of two strings.

use crate::args::{integer, word};
use crate::command::{Command, TWO, read};
use crate::db::Db;
use crate::reply::{Abort, Outcome, Reply, err, syntax_error};
use bytes::Bytes;
use rdb_types::collection::Kind;

pub(crate) static COMMANDS: &[Command] = &[read("lcs", -3, TWO, lcs)];

/// The limit on the product of the lengths. Each pair of bytes costs one step and one bit.
const MAX_CELLS: usize = 1 << 26;

/// Bytes that are adjacent in both strings.
struct Run {
    starts: [usize; 2],
    length: usize,
}

/// The runs of a longest common subsequence, last first. Ties break as in Valkey.
fn runs(a: &[u8], b: &[u8]) -> Vec<Run> {
    // For each pair of prefixes: whether dropping a's last byte keeps more than dropping b's.
    let mut drops_a = vec![0_u64; (a.len() * b.len()).div_ceil(64)];
    let mut lengths = vec![0_u32; b.len()];
    for (i, byte) in a.iter().enumerate() {
        let (mut diagonal, mut left) = (0, 0);
        for (j, (above, other)) in lengths.iter_mut().zip(b).enumerate() {
            let cell = i * b.len() + j;
            drops_a[cell / 64] |= u64::from(*above > left) << (cell % 64);
            left = if byte == other { diagonal + 1 } else { left.max(*above) };
            diagonal = std::mem::replace(above, left);
        }
    }
    let (mut runs, mut i, mut j) = (Vec::<Run>::new(), a.len(), b.len());
    while i > 0 && j > 0 {
        let cell = (i - 1) * b.len() + j - 1;
        if a[i - 1] == b[j - 1] {
            let length = runs.pop_if(|run| run.starts == [i, j]).map_or(0, |run| run.length) + 1;
            (i, j) = (i - 1, j - 1);
            runs.push(Run { starts: [i, j], length });
        } else if drops_a[cell / 64] >> (cell % 64) & 1 == 1 {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    runs
}

fn lcs(db: &mut Db, args: &[Bytes]) -> Outcome {
    let mut string = |key| match db.get_any(key)? {
        Some(value) if value.kind != Kind::String => {
            err("The specified keys must contain string values")
        }
        value => Ok(value.map(|value| value.bytes).unwrap_or_default()),
    };
    let (a, b) = (string(&args[1])?, string(&args[2])?);
    let (mut wants_length, mut wants_indexes, mut wants_run_lengths) = (false, false, false);
    let (mut options, mut shortest) = (args[3..].iter(), 0);
    while let Some(option) = options.next() {
        match &*word(option) {
            "len" => wants_length = true,
            "idx" => wants_indexes = true,
            "withmatchlen" => wants_run_lengths = true,
            "minmatchlen" => shortest = integer(options.next().map_or_else(syntax_error, Ok)?)?,
            _ => return syntax_error(),
        }
    }
    if wants_length && wants_indexes {
        return err("If you want both the length and indexes, please just use IDX.");
    }
    let cells = a.len().saturating_mul(b.len());
    if cells > MAX_CELLS {
        let text =
            format!("the product of the lengths is {cells}; the limit of LCS is {MAX_CELLS}");
        return Err(Abort::Rejected(text).into());
    }
    db.check_size(cells / 8 + b.len() * size_of::<u32>())?;
    let runs = runs(&a, &b);
    let length: usize = runs.iter().map(|run| run.length).sum();
    if wants_length {
        return Ok(length.into());
    }
    if !wants_indexes {
        let common = runs.iter().rev().flat_map(|run| &a[run.starts[0]..][..run.length]);
        return Ok(Reply::Bulk(common.copied().collect()));
    }
    let matches = runs.iter().filter(|run| run.length as i64 >= shortest).map(|run| {
        let range =
            |start: usize| Reply::Array(vec![start.into(), (start + run.length - 1).into()]);
        let length = wants_run_lengths.then(|| run.length.into());
        Reply::Array(run.starts.map(range).into_iter().chain(length).collect())
    });
    Ok(Reply::named([("matches", Reply::Array(matches.collect())), ("len", length.into())]))
}
