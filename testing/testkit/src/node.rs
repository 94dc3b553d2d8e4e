//! One server process with its arguments, data directory and log.
//!
//! Invariant: the process never outlives its [`Node`].

use crate::Error;
use crate::ports::Port;
use crate::process::{clean, resident_bytes};
use crate::security::{self, Authority, in_a_year};
use crate::wait::eventually;
use rdb_tls::Identity;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

/// A server process. Setters take effect at the next launch.
pub struct Node {
    id: u32,
    program: PathBuf,
    addr: SocketAddr,
    http_addr: SocketAddr,
    _ports: [Port; 2],
    data_dir: PathBuf,
    log: PathBuf,
    args: Vec<String>,
    /// A command that execs the program, such as `nsenter --net=...`.
    wrapper: Vec<String>,
    env: Vec<(String, String)>,
    process: Option<Child>,
    /// The length of the log at the latest launch.
    log_start: usize,
}

impl Node {
    /// Prepares store `store` (counted from 0) on loopback ports, with its files in `dir`.
    pub fn new(program: &Path, dir: &Path, store: usize, args: &[&str]) -> Result<Node, Error> {
        let (id, ports) = (store + 1, [Port::take()?, Port::take()?]);
        let mut node = Node {
            id: id as u32,
            program: program.to_owned(),
            addr: ports[0].addr(),
            http_addr: ports[1].addr(),
            _ports: ports,
            data_dir: PathBuf::new(),
            log: dir.join(format!("store-{id}.log")),
            args: vec!["--store-id".to_owned(), id.to_string()],
            wrapper: Vec::new(),
            env: Vec::new(),
            process: None,
            log_start: 0,
        };
        node.set_addrs(node.addr, node.http_addr);
        node.set_data_dir(dir.join(format!("store-{id}")));
        node.args.extend(args.iter().map(|arg| (*arg).to_owned()));
        Ok(node)
    }

    /// The store id that it was prepared with.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Sets the gRPC and HTTP addresses.
    pub fn set_addrs(&mut self, addr: SocketAddr, http_addr: SocketAddr) {
        (self.addr, self.http_addr) = (addr, http_addr);
        self.set_flag("--addr", &addr.to_string());
        self.set_flag("--http-addr", &http_addr.to_string());
    }

    /// The binary.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Sets the binary, for example to upgrade one store of a cluster.
    pub fn set_program(&mut self, program: &Path) {
        self.program = program.to_owned();
    }

    /// Replaces the whole command line, for a program other than `rdb-server`.
    pub fn replace_flags(&mut self, flags: &[(&str, &str)]) {
        self.args.clear();
        for (flag, value) in flags {
            self.set_flag(flag, value);
        }
    }

    /// Resident memory of the running process.
    pub fn resident_bytes(&self) -> Option<u64> {
        resident_bytes(self.pid()?)
    }

    /// The last `count` lines of the log.
    pub fn log_tail(&self, count: usize) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }

    /// The gRPC address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The HTTP address.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// Whether the process was launched and has not been seen to exit.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// The id of the running process.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// Sets the initial members, ordered by store id.
    pub fn set_peers(&mut self, peers: &[SocketAddr]) {
        self.remove_flag("--peer");
        for (store, addr) in peers.iter().enumerate() {
            self.args.extend(["--peer".to_owned(), format!("{}={addr}", store + 1)]);
        }
    }

    /// Removes every occurrence of a flag and its value.
    pub fn remove_flag(&mut self, flag: &str) {
        while let Some(at) = self.args.iter().position(|arg| arg == flag) {
            self.args.drain(at..(at + 2).min(self.args.len()));
        }
    }

    /// Sets a flag, replacing any earlier value.
    pub fn set_flag(&mut self, flag: &str, value: &str) {
        self.remove_flag(flag);
        self.args.extend([flag.to_owned(), value.to_owned()]);
    }

    /// Appends arguments.
    pub fn add_args(&mut self, args: &[String]) {
        self.args.extend_from_slice(args);
    }

    /// All arguments.
    pub fn args(&self) -> &[String] {
        &self.args
    }

    /// Sets a command that execs the program, such as `nsenter`.
    pub fn set_wrapper(&mut self, wrapper: Vec<String>) {
        self.wrapper = wrapper;
    }

    /// Sets extra environment variables.
    pub fn set_env(&mut self, env: Vec<(String, String)>) {
        self.env = env;
    }

    /// Sets the data directory.
    pub fn set_data_dir(&mut self, data_dir: PathBuf) {
        self.set_flag("--data-dir", &data_dir.display().to_string());
        self.data_dir = data_dir;
    }

    /// The data directory.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// The segments of the journal, oldest first. There are none before the store has switched to it.
    pub fn journal_segments(&self) -> Vec<PathBuf> {
        journal_segments(&self.data_dir)
    }

    /// All output since the first launch.
    pub fn log(&self) -> String {
        fs::read(&self.log)
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// Output since the latest launch.
    pub fn log_since_start(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(log.get(self.log_start..).unwrap_or_default()).into_owned()
    }

    /// Spawns the process without waiting for it. Fails if it is already running.
    pub fn launch(&mut self) -> Result<(), Error> {
        if self.process.is_some() {
            let what = format!("the store is already running: {:?}", self.args);
            return Err(Error::Harness(what));
        }
        let is_flaredb = self.args.iter().any(|arg| arg == "--store-id");
        if let Some(authority) = security::everywhere().filter(|_| is_flaredb) {
            authority.secure(self)?;
            authority.require_token(self);
        }
        let spawn = || {
            let log = File::options().create(true).append(true).open(&self.log)?;
            let before = log.metadata()?.len() as usize;
            let process = self.command().stdout(log.try_clone()?).stderr(log).spawn()?;
            Ok((before, process))
        };
        let (before, process) = spawn().map_err(|error: std::io::Error| {
            Error::because(format!("cannot start {}", self.program.display()), error)
        })?;
        self.log_start = before;
        self.process = Some(process);
        Ok(())
    }

    fn command(&self) -> Command {
        let mut words = self.wrapper.iter();
        let mut command = match words.next() {
            Some(first) => {
                let mut command = clean(Path::new(first));
                command.args(words).arg(&self.program);
                command
            }
            None => clean(&self.program),
        };
        command.args(&self.args).envs(self.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Sends SIGKILL without waiting.
    pub fn start_killing(&mut self) {
        if let Some(process) = &mut self.process {
            // Fails only if the process has already exited.
            let _ = process.kill();
        }
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // Both fail only if the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Sends `HUP`, `INT`, `TERM`, `STOP` or `CONT` to the running process. `STOP` returns once it has taken effect.
    pub fn signal(&self, name: &str) -> Result<(), Error> {
        let failed = |why: &str| Error::because(format!("cannot send {name}"), why);
        let signal = match name {
            "HUP" => Signal::HUP,
            "INT" => Signal::INT,
            "TERM" => Signal::TERM,
            "STOP" => Signal::STOP,
            "CONT" => Signal::CONT,
            _ => return Err(failed("unsupported signal")),
        };
        let pid = self.process.as_ref().map(Pid::from_child);
        let pid = pid.ok_or_else(|| failed("the store is not running"))?;
        kill_process(pid, signal).map_err(|error| failed(&error.to_string()))?;
        if signal == Signal::STOP {
            // The other threads keep running until one of them has been scheduled to take the signal.
            let states = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), states))
                .map_err(|error| failed(&error.to_string()))?;
        }
        Ok(())
    }

    /// Reaps the process if it has exited. Returns its status once.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>, Error> {
        let Some(process) = &mut self.process else {
            return Ok(None);
        };
        let ended =
            process.try_wait().map_err(|error| Error::because("cannot watch a store", error))?;
        if ended.is_some() {
            self.process = None;
        }
        Ok(ended)
    }

    /// Fails with the end of the log unless the process is running.
    pub fn check_running(&mut self) -> Result<(), Error> {
        let ended = self.ended()?;
        match ended {
            None if self.process.is_some() => Ok(()),
            None => Err(Error::Broken("the store is not running".to_owned())),
            Some(status) => Err(Error::Broken(format!(
                "the process exited unexpectedly ({status}); its log ends with:\n{}",
                self.log_tail(5)
            ))),
        }
    }

    /// Waits up to `limit` for the process to exit.
    pub async fn wait_exit(&mut self, limit: Duration) -> Result<ExitStatus, Error> {
        eventually(limit, "the process exits", async || {
            let ended = self.ended().map_err(|error| error.to_string())?;
            ended.ok_or_else(|| "it is still running".to_owned())
        })
        .await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Authority {
    /// Issues a store's certificate and sets its TLS flags.
    pub fn secure(&self, node: &mut Node) -> Result<(), Error> {
        let (stem, identity) = (format!("store-{}", node.id()), Identity::Store(node.id() as u16));
        let hosts = [node.addr(), node.http_addr()].map(|addr| addr.ip().to_string());
        self.issue(
            &stem,
            &identity,
            &[&hosts[..], &["127.0.0.1".to_owned()]].concat(),
            in_a_year(),
        )?;
        let text = |path: &Path| path.display().to_string();
        node.set_flag("--tls-ca", &text(&self.path("ca.crt")));
        node.set_flag("--tls-cert", &text(&self.path(&format!("{stem}.crt"))));
        node.set_flag("--tls-key", &text(&self.path(&format!("{stem}.key"))));
        Ok(())
    }

    /// Makes a store start with auth enabled, and [`security::ROOT_TOKEN`].
    pub fn require_token(&self, node: &mut Node) {
        node.set_flag("--root-token-file", &self.path("root.token").display().to_string());
    }
}

/// The segments of the journal in a data directory, oldest first.
pub fn journal_segments(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join("db")).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|it| it == "journal"));
    paths.sort();
    paths
}
