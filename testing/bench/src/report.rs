//! Prints the results as a table, and saves them as JSON and plots.

use crate::record::{Record, Rounds, Servers};
use crate::summary::{self, Line};
use crate::{host, plot};
use comfy_table::{CellAlignment, Table, presets};
use rdb_testkit::Error;
use serde_json::json;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const LEGEND: &str = "Ratios divide the workload's first row by this row, within each round. CPU and disk writes \
                      are those of all servers.";

/// Reports a run. `data` describes its keys and settings, and `name` starts the names of its files.
pub(crate) fn publish(
    name: &str,
    record: &Record,
    rounds: &Rounds,
    data: &str,
) -> Result<(), Error> {
    let (lines, machine) = (summary::lines(&record.samples), host::describe());
    let method = format!("Medians of {} rounds of {} s, {data}", rounds.rounds, rounds.seconds);
    println!("\n{}\n\n{method}.\n{LEGEND}\nMachine: {machine}.", table(&lines));
    record.servers.iter().for_each(|it| println!("{}", describe(it)));
    record.notes.iter().for_each(|it| println!("{it}"));
    record.floors.iter().for_each(|it| println!("{it}"));
    let json = json!({
        "method": method,
        "machine": machine,
        "servers": record.servers,
        "lines": lines,
        "floors": record.floors,
        "notes": record.notes,
        "samples": record.samples,
    });
    let write = || {
        let stem = reserve(&rounds.results, name)?;
        let plots = plot::all(&lines, &method).into_iter();
        let plots = plots.map(|(name, svg)| (format!("-{name}.svg"), svg));
        for (suffix, text) in plots.chain([(".json".to_owned(), format!("{json:#}\n"))]) {
            let mut path = stem.clone();
            path.as_mut_os_string().push(suffix);
            fs::write(&path, text)?;
            println!("written to {}", path.display());
        }
        Ok(())
    };
    write().map_err(|error: io::Error| {
        Error::because(format!("cannot write results to {}", rounds.results.display()), error)
    })
}

/// Creates `NAME-NUMBER.json` with the first unused number, and returns its path without the extension.
fn reserve(dir: &Path, name: &str) -> io::Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let mut number = 1;
    loop {
        let stem = dir.join(format!("{name}-{number:03}"));
        match File::create_new(stem.with_extension("json")) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            created => return created.map(|_| stem),
        }
    }
}

fn table(lines: &[Line]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header([
        "WORKLOAD",
        "SYSTEM",
        "OPS/S",
        "RATIO (MIN - MAX)",
        "P50 MS",
        "P99 MS",
        "P99 RATIO",
        "CPU US/OP",
        "DISK B/OP",
        "ERRORS",
    ]);
    let whole = |number: Option<f64>| number.map(|it| format!("{it:.0}"));
    let ms = |us: Option<f64>| us.map(|it| format!("{:.2}", it / 1e3));
    for workload in lines.chunk_by(|a, b| a.workload == b.workload) {
        for (row, line) in workload.iter().enumerate() {
            let ratio = line.ratio;
            let cells = [
                (row == 0).then(|| line.workload.clone()),
                Some(line.system.clone()),
                whole(line.per_second),
                ratio.map(|it| format!("{:.2}x ({:.2} - {:.2})", it.median, it.min, it.max)),
                ms(line.p50_us),
                ms(line.p99_us),
                line.p99_ratio.map(|it| format!("{:.2}x", it.median)),
                whole(line.cpu_us_per_op),
                whole(line.disk_bytes_per_op),
                Some(line.errors.to_string()),
            ];
            table.add_row(cells.map(Option::unwrap_or_default));
        }
    }
    for (number, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if number >= 2 {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

fn describe(servers: &Servers) -> String {
    let peaks = servers.peak_resident_bytes.iter();
    let peaks = Vec::from_iter(peaks.map(|bytes| (bytes >> 20).to_string())).join(" / ");
    let (name, version, durability) = (&servers.name, &servers.version, servers.durability);
    format!("{name} ({version}): peak resident memory {peaks} MiB; {durability}.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peers_row_has_the_ratios() {
        let text = table(&summary::tests::example());
        let rows = text.lines().map(|row| Vec::from_iter(row.split_whitespace()).join(" "));
        let expected = [
            "put FlareDB 20000 0.00 1.23 55 0",
            "etcd 4000 3.00x (2.00 - 5.00) 0.00 1.23 1.00x 55 0",
            "YCSB A FlareDB 7 0.00 1.23 55 0",
        ];
        assert_eq!(Vec::from_iter(rows.skip(1)), expected);
    }

    #[test]
    fn no_run_overwrites_another() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("results");
        for expected in ["bench-001", "bench-002"] {
            assert_eq!(reserve(&dir, "bench").unwrap(), dir.join(expected));
        }
    }
}
