//! The URL of a Redis database.
//!
//! Invariant: no error or `Display` text holds the password, or any part of a URL that could not be parsed.

use percent_encoding::percent_decode_str;
use std::fmt;

const DEFAULT_PORT: u16 = 6379;

#[derive(Clone, PartialEq)]
pub(crate) struct Address {
    pub(crate) is_tls: bool,
    /// An IPv6 address has no brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) database: Option<u32>,
    user: Vec<u8>,
    /// `None` if the URL has no colon before its `@`.
    password: Option<Vec<u8>>,
}

impl Address {
    /// Returns `None` if the text does not start with a Redis scheme.
    ///
    /// The host follows the last `@`, so a password needs no percent-encoding except for `%`.
    pub(crate) fn parse(text: &str) -> Result<Option<Address>, &'static str> {
        let Some((scheme, rest)) = text.trim().split_once("://") else {
            return Ok(None);
        };
        let is_tls = match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Ok(None),
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        if rest.contains(['?', '#']) || login.contains('?') && !login.contains(':') {
            return Err("a Redis URL takes no options; write redis://USER:PASSWORD@HOST:PORT/DB");
        }
        let (endpoint, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match endpoint.rsplit_once(':').filter(|_| !endpoint.ends_with(']')) {
            Some((host, port)) => {
                (host, port.parse().map_err(|_| "the port is not a number up to 65535")?)
            }
            None => (endpoint, DEFAULT_PORT),
        };
        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let is_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let host = match bracketed {
            Some(host) if host.parse::<std::net::Ipv6Addr>().is_ok() => host,
            None if !host.is_empty() && host.chars().all(is_name) => host,
            _ => return Err("expected one host name or address, with an IPv6 address in brackets"),
        };
        let database = match database.trim_end_matches('/') {
            "" => None,
            number => Some(number.parse().map_err(|_| "the database is not a number")?),
        };
        let decode = |text| Vec::from_iter(percent_decode_str(text));
        let (user, password) = match login.split_once(':') {
            Some((user, password)) => (decode(user), Some(decode(password))),
            None => (decode(login), None),
        };
        Ok(Some(Address { is_tls, host: host.to_owned(), port, database, user, password }))
    }

    /// Whether a file's name is more likely a server's address without its scheme.
    pub(crate) fn is_mistyped(text: &str) -> bool {
        let has_scheme = text.split_once([':', '/']).is_some_and(|(scheme, _)| {
            matches!(Address::parse(&format!("{scheme}://host")), Ok(Some(_)))
                && [":/", "//"].iter().any(|it| text[scheme.len()..].starts_with(it))
        });
        let Ok(Some(Address { host, port, password, .. })) =
            Address::parse(&format!("redis://{text}"))
        else {
            return has_scheme;
        };
        // A time of day, as in backup-12:30, is no port.
        let has_port = port >= 1000 && text.contains(&format!(":{port}"));
        !text.starts_with(['.', '/'])
            && (has_port
                || password.is_some()
                || host == "localhost"
                || host.parse::<std::net::IpAddr>().is_ok())
    }

    pub(crate) fn of_database(&self, database: u32) -> Address {
        Address { database: Some(database), ..self.clone() }
    }

    /// Another node, with the same login. A node that does not know its host leaves it empty.
    pub(super) fn of_node(&self, host: &str, port: &str) -> Option<Address> {
        let host =
            if host.is_empty() { self.host.clone() } else { host.escape_default().to_string() };
        Some(Address { host, port: port.parse().ok()?, ..self.clone() })
    }

    /// The arguments of `AUTH`, or none. `fallback` is the password for a URL that has none. Without either, a single
    /// word before the `@` is the password, as it is for `redis-cli`.
    pub(crate) fn login(&self, fallback: Option<Vec<u8>>) -> Vec<Vec<u8>> {
        let user = Some(self.user.clone()).filter(|user| !user.is_empty());
        let given = self.password.clone().filter(|password| !password.is_empty());
        // A user with `nopass` accepts an empty password.
        let empty = self.password.clone().filter(|_| user.is_some());
        user.into_iter().chain(given.or(fallback).or(empty)).collect()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Address { host, port, .. }, database) = (self, self.database.unwrap_or(0));
        let scheme = if self.is_tls { "rediss" } else { "redis" };
        match host.contains(':') {
            true => write!(f, "{scheme}://[{host}]:{port}/{database}"),
            false => write!(f, "{scheme}://{host}:{port}/{database}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_shown_without_its_login() {
        for (url, shown, login, with_variable) in [
            ("redis://cache", "redis://cache:6379/0", "", "env"),
            ("REDISS://:pw@[::1]:7000/3/", "rediss://[::1]:7000/3", "pw", "pw"),
            (
                "valkey://app:a/b#c?d@e:%25@[::1]/",
                "redis://[::1]:6379/0",
                "app a/b#c?d@e:%",
                "app a/b#c?d@e:%",
            ),
            ("redis://word@10.0.0.1:1/15\r", "redis://10.0.0.1:1/15", "word", "word env"),
            ("redis://app:@h", "redis://h:6379/0", "app ", "app env"),
            ("redis://:@h", "redis://h:6379/0", "", "env"),
        ] {
            let address = Address::parse(url).unwrap().unwrap();
            assert_eq!(address.to_string(), shown);
            assert_eq!(address.login(None).join(&b' '), login.as_bytes(), "{url}");
            assert_eq!(address.login(Some("env".into())).join(&b' '), with_variable.as_bytes());
        }
    }

    #[test]
    fn an_address_without_a_scheme_is_told_from_a_file() {
        for text in [
            "10.0.0.1",
            "localhost",
            "cache:6379",
            "[::1]:7000/2",
            ":pw@cache",
            "redis:/cache",
            "redis//cache",
        ] {
            assert!(Address::is_mistyped(text), "{text}");
        }
        for text in [
            "dump.rdb",
            "redis/dump.rdb",
            "./cache:6379",
            "at-12:30",
            "2030-01-01T10:30:00",
            "out/1",
            "me@home",
        ] {
            assert!(!Address::is_mistyped(text), "{text}");
        }
    }

    #[test]
    fn a_bad_url_is_rejected_and_a_file_is_no_url() {
        for (url, why) in [
            ("redis://", "host"),
            ("redis://::1", "brackets"),
            ("redis://a:1,b:2", "one host"),
            ("redis://user:secret", "port"),
            ("redis://h/cache", "database"),
            ("redis://h?password=secret", "no options"),
            ("redis://h?password=se@cret", "no options"),
        ] {
            assert!(Address::parse(url).is_err_and(|error| error.contains(why)), "{url}");
        }
        for file in ["redis", "redis:dump.json", "s3://bucket/redis"] {
            assert!(Address::parse(file).unwrap().is_none());
        }
    }
}
