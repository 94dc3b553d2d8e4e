//! The syntax of an endpoint.

use crate::error::ClientError;

/// Parses `host:port` or `http://host:port` into `host:port`.
pub(crate) fn parse(endpoint: &str) -> Result<String, ClientError> {
    let invalid = |why: &str| {
        let message =
            format!("{endpoint:?} is not an endpoint: {why}; write host:port or http://host:port");
        Err(ClientError::usage("connecting", message))
    };
    let text = endpoint.trim();
    if text.is_empty() {
        return invalid("it is empty");
    }
    if text.starts_with("https://") {
        return invalid("TLS needs a CA to trust (--tls-ca)");
    }
    let text = text.strip_prefix("http://").unwrap_or(text);
    let text = text.strip_suffix('/').unwrap_or(text);
    let Some((host, port)) = text.rsplit_once(':') else {
        return invalid("the port is missing");
    };
    match port.parse::<u16>() {
        Ok(0) => return invalid("port 0 cannot be connected to"),
        Ok(_) if port.bytes().all(|byte| byte.is_ascii_digit()) => {}
        _ => return invalid("the port is not a number up to 65535"),
    }
    if host.is_empty() {
        return invalid("the host is missing");
    }
    match host.strip_prefix('[').map(|host| host.strip_suffix(']')) {
        Some(None) => return invalid("the bracket is not closed"),
        Some(Some(inner)) if inner.parse::<std::net::Ipv6Addr>().is_err() => {
            return invalid("there is no IPv6 address between the brackets");
        }
        None if host.contains(':') => {
            return invalid("an IPv6 address needs brackets: [::1]:50051");
        }
        None if !host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) =>
        {
            return invalid("the host has a character that is not allowed");
        }
        _ => {}
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_validates_endpoints() {
        for (good, address) in [
            ("127.0.0.1:50051", "127.0.0.1:50051"),
            ("http://store-1.local:1/", "store-1.local:1"),
            (" localhost:65535 ", "localhost:65535"),
            ("[::1]:50051", "[::1]:50051"),
        ] {
            assert_eq!(parse(good).unwrap(), address);
        }
        for (bad, why) in [
            ("", "it is empty"),
            ("localhost", "port is missing"),
            (":50051", "host is missing"),
            ("a:0", "port 0"),
            ("a:65536", "not a number"),
            ("a:+5", "not a number"),
            ("a:b", "not a number"),
            ("::1:50051", "brackets"),
            ("[::1:50051", "bracket"),
            ("[x]:50051", "IPv6"),
            ("a b:1", "character"),
            ("user@a:1", "character"),
            ("https://a:1", "TLS"),
            ("ftp://a:1", "brackets"),
        ] {
            let error = parse(bad).unwrap_err();
            assert!(error.to_string().contains(why), "{bad:?}: {error}");
        }
    }
}
