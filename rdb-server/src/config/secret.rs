//! Values that hold passwords. No message or printed configuration shows them.

use super::error::Problem;
use super::value::Value;
use crate::users::MAX_PASSWORD_BYTES;
use std::fmt;

pub(super) const HIDDEN: &str = "<hidden>";

/// Text that must not be shown.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub(crate) fn reveal(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn parse(value: &Value) -> Result<Secret, Problem> {
        let why = match value {
            Value::Bare(text) | Value::Text(text) if text != HIDDEN => {
                return Ok(text.clone().into());
            }
            Value::Bare(_) | Value::Text(_) => {
                "--print-config or the list of processes has hidden this value: write it again"
            }
            _ => "expected a string, in quotes",
        };
        Err(Problem::Inconsistent(why.to_owned()))
    }

    /// As in Redis, an empty password is none.
    pub(super) fn password(value: &Value) -> Result<Option<Secret>, Problem> {
        match Secret::parse(value)? {
            Secret(text) if text.len() > MAX_PASSWORD_BYTES => Err(Problem::Inconsistent(format!(
                "a password has at most {MAX_PASSWORD_BYTES} bytes"
            ))),
            secret => Ok(Some(secret).filter(|it| !it.0.is_empty())),
        }
    }

    pub(super) fn list(value: &Value) -> Result<Vec<Secret>, Problem> {
        match value {
            Value::List(values) => values.iter().map(Secret::parse).collect(),
            one => Ok(vec![Secret::parse(one)?]),
        }
    }

    /// Adds the users of a later source. It overrides only those that it names, or it could drop the password of `default`.
    pub(super) fn add_users(users: &mut Vec<Secret>, value: &Value) -> Result<(), Problem> {
        let added = Secret::list(value)?;
        let name = |user: &Secret| user.0.split_ascii_whitespace().next().map(str::to_owned);
        users.retain(|old| added.iter().all(|new| name(new) != name(old)));
        users.extend(added);
        Ok(())
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(text)
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}
