//! A minimal Redis client that shows replies as text, and clusters that serve it.

use rdb_testkit::cluster::{Cluster, START};
use rdb_testkit::ports::Port;
use std::net::SocketAddr;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Gives every store a Redis port. Keep the result for as long as they run.
pub fn add_ports(cluster: &mut Cluster) -> Vec<Port> {
    add_ports_as(cluster, "--resp-addr")
}

/// The flags of the Redis, Sentinel and Cluster ports.
pub const DISCOVERY_FLAGS: [&str; 3] = ["--resp-addr", "--sentinel-addr", "--resp-cluster-addr"];

/// Like [`add_ports`], for the port of any flag.
pub fn add_ports_as(cluster: &mut Cluster, flag: &str) -> Vec<Port> {
    let ports = cluster.nodes.iter_mut().map(|node| {
        let port = Port::take().unwrap();
        node.set_flag(flag, &port.addr().to_string());
        port
    });
    ports.collect()
}

pub fn encode(args: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args.iter().map(AsRef::as_ref) {
        bytes.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
    }
    bytes
}

/// Repeats a command until the store holds back its reply.
pub async fn until_held(addr: SocketAddr, namespace: &str, command: &str) {
    let mut probe = Resp::connect(addr).await;
    assert_eq!(probe.call(&["SELECT", namespace]).await, "+OK");
    crate::wait::eventually(START, "the command waits", async || {
        let reply =
            tokio::time::timeout(std::time::Duration::from_millis(300), probe.run(command)).await;
        reply.map_or(Ok(()), Err)
    })
    .await;
}

pub struct Resp<S = TcpStream>(BufReader<S>);

impl Resp {
    pub async fn connect(addr: SocketAddr) -> Resp {
        let stream = TcpStream::connect(addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Resp::over(stream)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Resp<S> {
    pub fn over(stream: S) -> Resp<S> {
        Resp(BufReader::new(stream))
    }

    pub async fn write(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
        self.0.flush().await.unwrap();
    }

    /// Sends commands that are separated by `; `, and reads no reply.
    pub async fn send(&mut self, commands: &str) {
        let encoded = commands.split("; ").flat_map(|it| encode(&Vec::from_iter(it.split(' '))));
        self.write(&Vec::from_iter(encoded)).await;
    }

    /// Runs a command whose arguments are separated by spaces.
    pub async fn run(&mut self, command: &str) -> String {
        self.call(&Vec::from_iter(command.split(' '))).await
    }

    pub async fn call(&mut self, args: &[impl AsRef<[u8]>]) -> String {
        // If the connection has already closed, the reply says so.
        let _ = self.0.write_all(&encode(args)).await;
        let _ = self.0.flush().await;
        self.reply().await
    }

    /// Checks the start of each command's reply.
    pub async fn expect(&mut self, steps: &[(&str, &str)]) {
        for (command, start) in steps {
            let reply = self.run(command).await;
            assert!(reply.starts_with(start), "{command}: {reply}, not {start}");
        }
    }

    /// Repeats a command until its reply is a number in the range.
    pub async fn until_within(&mut self, command: &str, range: std::ops::RangeInclusive<u64>) {
        crate::wait::eventually(START, &format!("{command} is in {range:?}"), async || {
            let reply = self.run(command).await;
            rdb_testkit::wait::ensure(reply[1..].parse().is_ok_and(|it| range.contains(&it)), reply)
        })
        .await;
    }

    /// The number that follows `label` in `INFO all`.
    pub async fn info(&mut self, label: &str) -> u64 {
        let info = self.run("INFO all").await;
        let (_, rest) = info.split_once(label).unwrap_or_else(|| panic!("no {label} in {info}"));
        rest.split(|it: char| !it.is_ascii_digit()).next().unwrap().parse().unwrap()
    }

    /// Runs a command with more arguments for each number, and returns its reply.
    pub async fn run_with(
        &mut self,
        command: &str,
        numbers: std::ops::Range<usize>,
        more: impl Fn(usize) -> String,
    ) -> String {
        self.run(&numbers.fold(command.to_owned(), |text, number| text + " " + &more(number))).await
    }

    /// Like [`Resp::expect`], but sends all commands at once.
    pub async fn pipeline(&mut self, steps: &[(&str, &str)]) {
        let encoded = steps.iter().map(|(command, _)| encode(&Vec::from_iter(command.split(' '))));
        self.write(&Vec::from_iter(encoded).concat()).await;
        for (command, start) in steps {
            let reply = self.reply().await;
            assert!(reply.starts_with(start), "{command}: {reply}, not {start}");
        }
    }

    /// The next reply: `+OK`, `-ERR text`, `:1`, `"bulk"`, `$-1`, `[a, b]` and so on, or `closed`.
    pub async fn reply(&mut self) -> String {
        tokio::time::timeout(START, self.read()).await.expect("a reply")
    }

    /// Loads a library with the functions `put`, which sets a key, and `get`, which only reads.
    pub async fn load_library(&mut self) -> String {
        let code = "#!lua name=lib\nredis.register_function('put', function(k, a) return redis.call('SET', k[1], unpack(a)) end)
            redis.register_function{function_name='get', callback=function(k) return redis.call('GET', k[1]) end, flags={'no-writes'}}";
        self.call(&["FUNCTION", "LOAD", code]).await
    }

    /// Checks the next keyevent messages of a pattern, given as `EVENT KEY, ...`.
    pub async fn expect_events(&mut self, events: &str) {
        for event in events.split(", ") {
            let (message, end) =
                (self.reply().await, format!("__:{}\"]", event.replace(' ', "\", \"")));
            assert!(message.ends_with(&end), "{message}, not {event}");
        }
    }

    /// Checks that the next push invalidates a key.
    pub async fn expect_invalidation(&mut self, key: &str) {
        assert_eq!(self.reply().await, format!(r#">["invalidate", ["{key}"]]"#));
    }

    /// Discards bytes without parsing them.
    pub async fn skip(&mut self, bytes: usize) {
        self.0.read_exact(&mut vec![0; bytes]).await.unwrap();
    }

    async fn read(&mut self) -> String {
        let mut line = Vec::new();
        if self.0.read_until(b'\n', &mut line).await.unwrap_or(0) == 0 {
            return "closed".to_owned();
        }
        let line = String::from_utf8_lossy(line.strip_suffix(b"\r\n").unwrap()).into_owned();
        match (line.as_bytes()[0], line[1..].parse::<usize>()) {
            (b'$' | b'=', Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).await.unwrap();
                format!("\"{}\"", bytes[..length].escape_ascii())
            }
            (kind @ (b'*' | b'%' | b'>' | b'~'), Ok(count)) => {
                let mut items = Vec::new();
                for _ in 0..count * if kind == b'%' { 2 } else { 1 } {
                    items.push(Box::pin(self.read()).await);
                }
                format!("{}[{}]", line[..1].replace('*', ""), items.join(", "))
            }
            _ => line,
        }
    }
}
