//! The global flags for TLS and tokens.

use super::path;
use crate::exit::Error;
use clap::Args;
use clap::parser::{ArgMatches, ValueSource};
use rdb_client::Credentials;
use std::fmt;
use std::path::PathBuf;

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
        let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let token = self.token.clone().filter(|token| !token.is_empty() || is_flag("token"));
        let password = match &self.password_file {
            Some(file) => Some(rdb_server::config::read_password(file)?),
            None => std::env::var_os("FLAREDB_PASSWORD")
                .filter(|it| !it.is_empty())
                .map(|it| it.into_encoded_bytes()),
        };
        let has_token_flag = is_flag("token") || is_flag("token_file");
        match password {
            Some(_)
                if has_token_flag == is_flag("password_file")
                    && (token.is_some() || self.token_file.is_some()) =>
            {
                return Err(
                    "give a token or a password, not both; check the FLAREDB_ variables".to_owned()
                );
            }
            Some(password) if !has_token_flag => {
                return Ok(
                    credentials.with_password(self.user.as_deref().unwrap_or("default"), password)
                );
            }
            None if is_flag("user") => {
                return Err("--user needs --password-file or FLAREDB_PASSWORD".to_owned());
            }
            _ => {}
        }
        match (token, &self.token_file) {
            (Some(_), Some(_)) if is_flag("token") == is_flag("token_file") => {
                Err("give a token or a token file, not both; check FLAREDB_TOKEN and FLAREDB_TOKEN_FILE".to_owned())
            }
            (token, Some(file)) if token.is_none() || is_flag("token_file") => {
                credentials.with_token_file(file).map_err(|error| error.message)
            }
            (Some(token), _) if !token.is_empty() => Ok(credentials.with_token(token)),
            _ => Ok(credentials),
        }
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
