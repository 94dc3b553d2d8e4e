//! The global flags for TLS and tokens.

use super::path;
use crate::exit::Error;
use crate::stdin;
use clap::Args;
use clap::parser::{ArgMatches, ValueSource};
use rdb_client::Credentials;
use std::fmt;
use std::path::{Path, PathBuf};

#[derive(Args, Clone)]
pub(crate) struct CredentialArgs {
    /// Connect with TLS, and trust the CA certificates in this PEM file
    #[arg(long, global = true, value_name = "FILE", env = "FLAREDB_TLS_CA", value_parser = path(), help_heading = "Security")]
    tls_ca: Option<PathBuf>,
    /// The name to expect in the store's certificate, when the endpoint is a forwarded port
    #[arg(
        long,
        global = true,
        value_name = "HOST",
        env = "FLAREDB_TLS_SERVER_NAME",
        help_heading = "Security"
    )]
    tls_server_name: Option<String>,
    /// A client certificate
    #[arg(long, global = true, value_name = "FILE", env = "FLAREDB_TLS_CERT", value_parser = path(), help_heading = "Security")]
    tls_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, global = true, value_name = "FILE", env = "FLAREDB_TLS_KEY", value_parser = path(), help_heading = "Security")]
    tls_key: Option<PathBuf>,
    /// A token's secret. Other users can see command lines, so prefer the variable or --token-file
    #[arg(
        long,
        global = true,
        value_name = "SECRET",
        env = "FLAREDB_TOKEN",
        hide_env_values = true,
        help_heading = "Security"
    )]
    token: Option<String>,
    /// A file that holds a token's secret. It is read again when it changes
    #[arg(long, global = true, value_name = "FILE", env = "FLAREDB_TOKEN_FILE", value_parser = path(), help_heading = "Security")]
    token_file: Option<PathBuf>,
    /// A file that holds the password of --requirepass, or of --user. It is sent even without TLS (or: FLAREDB_PASSWORD)
    #[arg(long, global = true, value_name = "FILE", env = "FLAREDB_PASSWORD_FILE", value_parser = path(), help_heading = "Security")]
    password_file: Option<PathBuf>,
    /// The Redis user or the token that the password belongs to [default: default]
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        env = "FLAREDB_USER",
        help_heading = "Security"
    )]
    user: Option<String>,
}

/// A secret, or the file that holds it.
enum Login<'a> {
    Token(&'a str),
    TokenFile(&'a Path),
    Password(Vec<u8>),
    PasswordFile(&'a Path),
}

impl CredentialArgs {
    /// Call it once, since the token file may be a pipe. A flag overrides a variable.
    pub(super) fn resolve(&self, matches: &ArgMatches) -> Result<Credentials, String> {
        let mut credentials = self.tls_ca.as_ref().map(Credentials::tls).unwrap_or_default();
        if let Some(name) = self.tls_server_name.as_ref().filter(|name| !name.is_empty()) {
            credentials = credentials.with_server_name(name);
        }
        match (&self.tls_cert, &self.tls_key) {
            (Some(cert), Some(key)) => credentials = credentials.with_certificate(cert, key),
            (None, None) => {}
            _ => return Err("give both --tls-cert and --tls-key, or neither".to_owned()),
        }
        for file in [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().flatten() {
            stdin::claim_if_named(file, "a TLS file")?;
        }
        let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let user = self.user.as_deref().filter(|user| !user.is_empty());
        let is_user_overridden = !is_flag("user") && (is_flag("token") || is_flag("token_file"));
        match self.login(is_flag)? {
            Some(Login::Password(password)) => {
                Ok(credentials.with_password(user.unwrap_or("default"), password))
            }
            Some(Login::PasswordFile(file)) => {
                stdin::claim_if_named(file, "the password")?;
                let password = rdb_server::config::read_password(file)?;
                Ok(credentials.with_password(user.unwrap_or("default"), password))
            }
            _ if user.is_some() && !is_user_overridden => Err(
                "--user (or FLAREDB_USER) needs --password-file or FLAREDB_PASSWORD, and no token"
                    .to_owned(),
            ),
            Some(Login::TokenFile(file)) => {
                stdin::claim_if_named(file, "the token")?;
                credentials.with_token_file(file).map_err(|error| error.message)
            }
            Some(Login::Token("")) | None => Ok(credentials),
            Some(Login::Token(secret)) => Ok(credentials.with_token(secret)),
        }
    }

    /// The one login among the flags, or else among the variables. An empty variable is unset.
    fn login(&self, is_flag: impl Fn(&str) -> bool) -> Result<Option<Login<'_>>, String> {
        let token = self.token.as_deref().filter(|token| !token.is_empty() || is_flag("token"));
        let password = std::env::var_os("FLAREDB_PASSWORD").filter(|it| !it.is_empty());
        let (mut flags, mut variables) = (Vec::new(), Vec::new());
        for (id, login) in [
            ("token", token.map(Login::Token)),
            ("token_file", self.token_file.as_deref().map(Login::TokenFile)),
            ("password_file", self.password_file.as_deref().map(Login::PasswordFile)),
        ] {
            let Some(login) = login else { continue };
            match is_flag(id) {
                true => flags.push((format!("--{}", id.replace('_', "-")), login)),
                false => variables.push((format!("FLAREDB_{}", id.to_uppercase()), login)),
            }
        }
        if let Some(password) = password {
            let login = Login::Password(password.into_encoded_bytes());
            variables.push(("FLAREDB_PASSWORD".to_owned(), login));
        }
        let mut given = if flags.is_empty() { variables } else { flags };
        if let [(first, _), (second, _), ..] = &given[..] {
            return Err(format!("give {first} or {second}, not both"));
        }
        Ok(given.pop().map(|(_, login)| login))
    }
}

impl fmt::Debug for CredentialArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialArgs").finish_non_exhaustive()
    }
}

impl super::Shared {
    /// The credentials from the flags, or a usage error. Commands that need no cluster never call this.
    pub(crate) fn credentials(&self) -> Result<Credentials, Error> {
        let credentials = self.credentials.clone().transpose().map_err(Error::Usage)?;
        Ok(credentials.unwrap_or_default())
    }

    /// The same flags with another token.
    pub(crate) fn with_token(&self, secret: &str) -> Result<super::Shared, Error> {
        let credentials = Some(Ok(self.credentials()?.with_token(secret)));
        Ok(super::Shared { credentials, ..self.clone() })
    }
}
