//! Starts, protects, administers and backs up a store as one does with redis-server.

mod administration;
mod backups;
mod inputs;
mod passwords;
mod policies;
mod saves;
mod start;
mod users;

use rdb_e2e::cluster::START;
use rdb_e2e::process::server;
use rdb_e2e::resp::Resp;
use rdb_e2e::tool::{Tool, find_tool};
use rdb_e2e::wait::eventually;
use rdb_testkit::ports::Port;
use rdb_testkit::process::clean;
use rdb_testkit::wait::ensure;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use tempfile::TempDir;
use tokio::process::{Child, Command};

/// FlareDB or Valkey, with a port and a working directory.
struct Server {
    program: PathBuf,
    dir: TempDir,
    port: Port,
    process: Option<Child>,
}

impl Server {
    fn of(program: &Path) -> Server {
        let (dir, port) = (tempfile::tempdir().unwrap(), Port::take().unwrap());
        Server { program: program.to_owned(), dir, port, process: None }
    }

    fn flaredb() -> Server {
        Server::of(server())
    }

    fn valkey() -> Option<Server> {
        find_tool("valkey-server").map(|it| Server::of(&it))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap()
    }

    /// The arguments are separated by spaces, and come before those of its address.
    fn launch(&mut self, args: &str) {
        let (addr, log) = (self.port.addr(), std::fs::File::create(self.path("log")).unwrap());
        let mut command = Command::from(clean(&self.program));
        command.args(args.split_whitespace());
        command.args(["--bind", &addr.ip().to_string(), "--port", &addr.port().to_string()]);
        command.current_dir(self.dir.path()).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(command.kill_on_drop(true).spawn().unwrap());
    }

    /// Returns a connection, once the server has loaded its data.
    async fn start(&mut self, args: &str) -> Resp {
        self.launch(args);
        eventually(START, "the server responds", async || {
            let socket = tokio::net::TcpStream::connect(self.port.addr()).await;
            let mut client =
                Resp::over(socket.map_err(|error| format!("{error}: {}", self.log()))?);
            let reply = client.run("DBSIZE").await;
            ensure(reply.starts_with(':') || reply.starts_with("-NOAUTH"), reply).map(|()| client)
        })
        .await
    }

    async fn connect(&self) -> Resp {
        Resp::connect(self.port.addr()).await
    }

    async fn exit(&mut self) -> ExitStatus {
        let mut process = self.process.take().unwrap();
        tokio::time::timeout(START, process.wait()).await.expect("it exits").unwrap()
    }

    async fn kill(&mut self) {
        self.process.take().unwrap().kill().await.unwrap();
    }

    /// Checks that it does not start, and says these words.
    async fn refuses(&mut self, args: &str, words: &str) {
        self.launch(args);
        assert_eq!(self.exit().await.code(), Some(1), "{args}: {}", self.log());
        assert!(self.log().contains(words), "{args}: {}", self.log());
    }

    /// Runs valkey-cli against it.
    async fn cli(&self, tool: &Tool, args: &str) -> String {
        let args = format!("-h {} -p {} {args}", self.port.addr().ip(), self.port.addr().port());
        tool.run(&Vec::from_iter(args.split_whitespace()), b"").await
    }
}
