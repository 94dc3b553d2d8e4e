//! A client program that runs while a test injects faults.
//!
//! It answers each line on stdin with a report in JSON. At the end of stdin it runs its checks and reports once more.

use super::{TIMEOUT, Tool};
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

pub(crate) struct Workload<Report> {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    report: PhantomData<Report>,
}

impl<Report: DeserializeOwned> Workload<Report> {
    pub(crate) fn start(interpreter: &Tool, file: &str, args: &[String]) -> Self {
        let path = format!("testing/e2e/tests/redis_clients/{file}");
        let mut child = interpreter.command(&[&path]).args(args).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Workload { child, lines, report: PhantomData }
    }

    pub(crate) async fn report(&mut self) -> Report {
        let stdin = self.child.stdin.as_mut().unwrap();
        stdin.write_all(b"\n").await.unwrap();
        self.read().await
    }

    pub(crate) async fn stop(mut self) -> Report {
        drop(self.child.stdin.take());
        let report = self.read().await;
        assert!(self.child.wait().await.unwrap().success());
        report
    }

    async fn read(&mut self) -> Report {
        let line = tokio::time::timeout(TIMEOUT, self.lines.next_line()).await;
        let line = line.expect("the workload answers").unwrap();
        serde_json::from_str(&line.expect("the workload failed: see its stderr")).unwrap()
    }
}
