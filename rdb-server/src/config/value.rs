//! Converts raw TOML or text values to typed, range-checked values, without panicking.
//!
//! Text converts to any type, whether it is a flag, a variable or a TOML string, because templates
//! often quote every value. Words may have any case, and surrounding white space is ignored except
//! in names, paths and split keys.

use std::net::{Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use super::error::Problem;
use rdb_runtime::units::{ByteSize, show_duration, try_parse_duration};

const DURATION: &str = r#"a duration ("500ms", "1.5s", "1h30m", "7d")"#;
const SIZE: &str = r#"a size ("4KiB", "1MiB", or a plain number of bytes)"#;
const SOCKET_ADDR: &str =
    r#"a host and a port ("localhost:50051", or "0.0.0.0:50051" for all interfaces)"#;
const HOST_PORT: &str = r#"a host and a port ("db1.example:50051")"#;
const LOG_LEVEL: &str =
    "a log level (off, error, warn, info, debug, trace; or target=level after commas)";

/// A raw configuration value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    /// Untyped text from an environment variable or a flag.
    Bare(String),
    /// A TOML string.
    Text(String),
    /// A TOML integer.
    Integer(i128),
    /// A TOML boolean.
    Boolean(bool),
    /// A TOML array.
    List(Vec<Value>),
    /// The name of a TOML type that no key accepts.
    Other(&'static str),
}

type ParseResult<T> = Result<T, Problem>;

impl Value {
    /// Returns `Text` or `Bare` as a string. `expected` describes the key in the error.
    fn as_text(&self, expected: &'static str) -> ParseResult<&str> {
        match self {
            Self::Bare(text) | Self::Text(text) => Ok(text),
            Self::Integer(_) | Self::Boolean(_) | Self::List(_) | Self::Other(_) => {
                Err(self.wrong_type(expected))
            }
        }
    }

    /// Builds the wrong-type error for a key that takes `expected`.
    pub(crate) fn wrong_type(&self, expected: &'static str) -> Problem {
        let found = match self {
            Self::Bare(text) => quoted(text),
            Self::Text(text) => format!("the string {}", quoted(text)),
            Self::Integer(number) => format!("the integer {number}"),
            Self::Boolean(flag) => format!("the boolean {flag}"),
            Self::List(_) => "an array".to_owned(),
            Self::Other(kind) => format!("a {kind}"),
        };
        Problem::WrongType { expected, found }
    }

    /// A zone's name, with the syntax of a Kubernetes label's value. Empty text means none.
    pub(crate) fn zone(&self) -> ParseResult<Option<String>> {
        let text = self.as_text("a zone's name in quotes")?;
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
        if text.len() > 63 || !text.chars().all(is_allowed) {
            return Err(bad(text, "a zone's name (up to 63 letters, digits, '-', '_' or '.')"));
        }
        Ok((!text.is_empty()).then(|| text.to_owned()))
    }

    /// Text that is safe to show in a log line or on a status page.
    pub(crate) fn name(&self) -> ParseResult<String> {
        let text = self.as_text("a name in quotes")?;
        if text.is_empty() || text.chars().any(char::is_control) {
            return Err(bad(text, "a name (not empty, no control characters)"));
        }
        Ok(text.to_owned())
    }

    /// A keyword. `parse` recognizes it, and `words` lists the choices for the error.
    pub(crate) fn word<T>(
        &self,
        parse: fn(&str) -> Option<T>,
        words: &'static str,
    ) -> ParseResult<T> {
        let text = self.as_text(words)?;
        parse(&text.trim().to_ascii_lowercase()).ok_or_else(|| bad(text, words))
    }

    /// The letters of `notify-keyspace-events`, whose case matters.
    pub(crate) fn classes(&self) -> ParseResult<super::Classes> {
        let what = "a set of event classes (letters of Ag$lshzxeKEtdn)";
        let text = self.as_text(what)?;
        text.trim().replace("none", "").parse().map_err(|_| bad(text, what))
    }

    /// A path that is not empty.
    pub(crate) fn path(&self) -> ParseResult<PathBuf> {
        let text = self.as_text("a path in quotes")?;
        if text.is_empty() || text.contains('\0') {
            return Err(bad(text, "a path"));
        }
        Ok(PathBuf::from(text))
    }

    /// `true` or `false`. Text may also say yes, no, on, off, 1 or 0.
    pub(crate) fn boolean(&self) -> ParseResult<bool> {
        const EXPECTED: &str = "true or false";
        match self {
            Self::Boolean(flag) => Ok(*flag),
            Self::Bare(text) | Self::Text(text) => {
                match text.trim().to_ascii_lowercase().as_str() {
                    "true" | "yes" | "on" | "1" => Ok(true),
                    "false" | "no" | "off" | "0" => Ok(false),
                    _ => Err(bad(text, EXPECTED)),
                }
            }
            Self::Integer(_) | Self::List(_) | Self::Other(_) => Err(self.wrong_type(EXPECTED)),
        }
    }

    /// A whole number in `range`.
    pub(crate) fn integer(&self, range: RangeInclusive<u64>) -> ParseResult<u64> {
        const EXPECTED: &str = "a whole number";
        let number = match self {
            Self::Integer(number) => *number,
            Self::Bare(text) | Self::Text(text) => {
                // TOML allows 20_000, so a flag does too.
                let digits = text.trim().replace('_', "");
                digits.parse().map_err(|_| bad(text, EXPECTED))?
            }
            Self::Boolean(_) | Self::List(_) | Self::Other(_) => {
                return Err(self.wrong_type(EXPECTED));
            }
        };
        let fits = u64::try_from(number).ok().filter(|number| range.contains(number));
        fits.ok_or_else(|| out_of_range(&number.to_string(), range.start(), range.end()))
    }

    /// A duration in `range`.
    pub(crate) fn duration(&self, range: RangeInclusive<Duration>) -> ParseResult<Duration> {
        let text = self.as_text(DURATION)?;
        let duration =
            try_parse_duration(text).map_err(|why| bad(text, &format!("{DURATION}: {why}")))?;
        if !range.contains(&duration) {
            return Err(out_of_range(
                text,
                &show_duration(*range.start()),
                &show_duration(*range.end()),
            ));
        }
        Ok(duration)
    }

    /// A size in `range`.
    pub(crate) fn size(&self, range: RangeInclusive<ByteSize>) -> ParseResult<ByteSize> {
        let (size, found) = match self {
            Self::Integer(bytes) => {
                (u64::try_from(*bytes).ok().map(ByteSize::from_bytes), bytes.to_string())
            }
            Self::Bare(text) | Self::Text(text) => (
                Some(text.parse().map_err(|why| bad(text, &format!("{SIZE}: {why}")))?),
                text.clone(),
            ),
            Self::Boolean(_) | Self::List(_) | Self::Other(_) => return Err(self.wrong_type(SIZE)),
        };
        size.filter(|size| range.contains(size))
            .ok_or_else(|| out_of_range(&found, range.start(), range.end()))
    }

    /// An address to listen on; port 0 lets the system choose.
    pub(crate) fn socket_addr(&self) -> ParseResult<SocketAddr> {
        let text = self.as_text(SOCKET_ADDR)?;
        text.trim().parse().map_err(|_| bad(text, SOCKET_ADDR))
    }

    /// An address to listen on, if it names a host instead of an IP address.
    pub(crate) fn listen_host(&self) -> Option<String> {
        let text = self.as_text(SOCKET_ADDR).ok()?.trim();
        let (host, port) = text.rsplit_once(':')?;
        // The system resolver would read the typo `127.0.1` as an IP address.
        let is_name = is_host(host) && !host.starts_with('[') && host.contains(char::is_alphabetic);
        (is_name && (port == "0" || is_port(port))).then(|| text.to_owned())
    }

    /// A name without the characters that separate the fields of Sentinel's events and `INFO`.
    pub(crate) fn sentinel_name(&self) -> ParseResult<String> {
        let name = self.name()?;
        match name.contains([' ', ',', '=']) {
            true => Err(bad(&name, "a name without spaces, ',' or '='")),
            false => Ok(name),
        }
    }

    /// A host with an optional port.
    pub(crate) fn announced(&self) -> ParseResult<Option<String>> {
        let text = self.as_text(HOST_PORT)?.trim();
        if is_host(text) && !is_port(text) {
            Ok(Some(text.to_owned()))
        } else {
            self.host_port().map(Some)
        }
    }

    /// An address to connect to: a name or an IP address, and a port.
    pub(crate) fn host_port(&self) -> ParseResult<String> {
        let text = self.as_text(HOST_PORT)?.trim();
        if let Some((scheme, rest)) = text.split_once("://") {
            let rest = rest.trim_end_matches('/');
            return Err(bad(
                text,
                &format!(r#"an address: leave out "{scheme}://" and write "{rest}""#),
            ));
        }
        match text.rsplit_once(':') {
            Some((host, port)) if is_host(host) && is_port(port) => Ok(text.to_owned()),
            None if is_host(text) => {
                Err(bad(text, &format!(r#"an address: the port is missing ("{text}:50051")"#)))
            }
            Some(_) | None => Err(bad(text, HOST_PORT)),
        }
    }

    /// Host names or IP addresses without ports, or `*`: an array, or text that separates them by commas.
    pub(crate) fn hosts(&self) -> ParseResult<Vec<String>> {
        const EXPECTED: &str = "a host name or an IP address, without a scheme or port";
        if let Self::List(items) = self {
            return items
                .iter()
                .map(Value::hosts)
                .collect::<ParseResult<Vec<_>>>()
                .map(|lists| lists.concat());
        }
        let host = |text: &str| {
            let name = text.trim().trim_matches(['[', ']']).trim_end_matches('.');
            let is_name = !name.is_empty()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
            let is_valid = is_name || name == "*" || name.parse::<std::net::IpAddr>().is_ok();
            is_valid.then(|| name.to_owned()).ok_or_else(|| bad(text, EXPECTED))
        };
        self.as_text(EXPECTED)?.split(',').map(host).collect()
    }

    /// Pairs such as `1=cart`: an array, or text that separates them by commas.
    pub(crate) fn databases(&self) -> ParseResult<std::collections::BTreeMap<u32, String>> {
        const EXPECTED: &str = "a new database number and a namespace, such as 1=cart";
        let items = match self {
            Self::List(items) => items.as_slice(),
            one => std::slice::from_ref(one),
        };
        let mut databases = std::collections::BTreeMap::new();
        for item in items {
            for text in item.as_text(EXPECTED)?.split(',') {
                let pair = text.split_once('=').and_then(|(number, name)| {
                    let name = rdb_types::NamespaceName::parse(name.trim()).ok()?;
                    Some((number.trim().parse().ok()?, name.to_string()))
                });
                let (number, name) = pair.ok_or_else(|| bad(text, EXPECTED))?;
                if databases.insert(number, name).is_some() {
                    return Err(bad(text, EXPECTED));
                }
            }
        }
        Ok(databases)
    }

    /// Addresses: an array, or text that separates them by commas.
    pub(crate) fn host_ports(&self) -> ParseResult<Vec<String>> {
        match self {
            Self::List(items) => items.iter().map(Value::host_port).collect(),
            _ => {
                let texts = self.as_text(HOST_PORT)?.split(',');
                texts.map(|text| Self::Bare(text.to_owned()).host_port()).collect()
            }
        }
    }

    /// Cluster ids: an array, or text that separates them by commas.
    pub(crate) fn cluster_ids(&self) -> ParseResult<Vec<String>> {
        const EXPECTED: &str = "a cluster id (a UUID)";
        let parse = |text: &str| match uuid::Uuid::parse_str(text.trim()) {
            Ok(id) => Ok(id.to_string()),
            Err(_) => Err(bad(text, EXPECTED)),
        };
        match self {
            Self::List(items) => items.iter().map(|item| parse(item.as_text(EXPECTED)?)).collect(),
            _ => self.as_text(EXPECTED)?.split(',').map(parse).collect(),
        }
    }

    /// A log filter: a level, or levels per target.
    pub(crate) fn log_level(&self) -> ParseResult<String> {
        let text = self.as_text(LOG_LEVEL)?;
        parse_log_level(text).ok_or_else(|| bad(text, LOG_LEVEL))
    }
}

/// Quotes `text` on one line, and truncates it if it is long.
pub(crate) fn quoted(text: &str) -> String {
    const SHOWN_CHARS: usize = 100;
    if text.chars().count() <= SHOWN_CHARS {
        return format!("{text:?}");
    }
    let head: String = text.chars().take(SHOWN_CHARS).collect();
    format!("{:?}", head + "...")
}

pub(crate) fn bad(found: &str, expected: &str) -> Problem {
    Problem::BadValue { found: quoted(found), expected: expected.to_owned() }
}

fn out_of_range(found: &str, min: &impl ToString, max: &impl ToString) -> Problem {
    Problem::OutOfRange { found: found.to_owned(), min: min.to_string(), max: max.to_string() }
}

/// Whether `host` is a DNS name or an IP address. Underscores are allowed, because container networks use them.
fn is_host(host: &str) -> bool {
    if let Some(v6) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return v6.parse::<Ipv6Addr>().is_ok();
    }
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    (1..=253).contains(&host.len()) && host.bytes().all(legal)
}

fn is_port(port: &str) -> bool {
    port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// The canonical form of a log filter: lower-case levels and no white space.
pub(crate) fn parse_log_level(text: &str) -> Option<String> {
    let directives: Option<Vec<_>> = text.split(',').map(parse_log_directive).collect();
    Some(directives?.join(","))
}

fn parse_log_directive(directive: &str) -> Option<String> {
    let level = |text: &str| match text.trim().to_ascii_lowercase().as_str() {
        level @ ("off" | "error" | "warn" | "info" | "debug" | "trace") => Some(level.to_owned()),
        "warning" => Some("warn".to_owned()),
        _ => None,
    };
    let is_target = |target: &str| {
        !target.is_empty()
            && target.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b':' | b'-'))
    };
    match directive.split_once('=') {
        Some((target, text)) if is_target(target.trim()) => {
            Some(format!("{}={}", target.trim(), level(text)?))
        }
        Some(_) => None,
        None => level(directive),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_port_is_validated() {
        for good in ["127.0.0.1:50051", "db1:1", "a_b.c-d:65535", "[::1]:50051", "localhost:80"] {
            assert_eq!(Value::Bare(good.into()).host_port().as_deref(), Ok(good));
        }
        for bad in [
            "",
            ":",
            "host",
            "host:",
            ":80",
            "host:0",
            "host:65536",
            "host:+80",
            "::1:80",
            "[x]:80",
            "a b:80",
            "http://a:80",
        ] {
            assert!(Value::Bare(bad.into()).host_port().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn log_levels() {
        for good in ["info", "off", "warn,rdb_server=debug", "rdb_server::raft=trace"] {
            assert!(Value::Bare(good.into()).log_level().is_ok(), "{good:?}");
        }
        for bad in ["", "verbose", "info,", "=info", "rdb_server=", "a b=info"] {
            assert!(Value::Bare(bad.into()).log_level().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn text_converts_to_any_type_but_a_number_is_no_duration() {
        assert_eq!(Value::Text("1".into()).integer(1..=9), Ok(1));
        assert_eq!(Value::Text("True".into()).boolean(), Ok(true));
        assert!(Value::Integer(5).duration(Duration::ZERO..=Duration::MAX).is_err());
        assert_eq!(Value::Bare("1".into()).integer(1..=9), Ok(1));
        assert_eq!(Value::Bare("true".into()).boolean(), Ok(true));
    }

    #[test]
    fn long_and_multi_line_text_is_shown_on_one_short_line() {
        assert_eq!(quoted("a\nb"), r#""a\nb""#);
        assert!(quoted(&"x".repeat(10_000)).len() < 110);
    }
}
