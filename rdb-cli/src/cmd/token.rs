//! `flaredb auth` and `flaredb token`.

mod secret;
pub(super) mod secret_file;

use crate::args::{Shared, duration};
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use clap::Subcommand;
use rdb_proto::auth::{self, CreateTokenRequest, EnableRequest, RotateTokenRequest, TokenChange};
use rdb_status::text::utc;
use rdb_types::Grant;
use secret::{Save, Secret};
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;
use tonic::Code;

const COLUMNS: &[&str] = &["NAME", "GRANTS", "EXPIRES", "NOTES"];

#[derive(Subcommand, Debug)]
pub(crate) enum Auth {
    /// Require a token for every request, and print the root token once
    ///
    /// Every store must be running with TLS. This ends anonymous streams, and cannot be undone. With -o raw, prints only the secret.
    Enable(Save),
    /// Show whether auth is enabled, and the token in use
    Status,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Token {
    /// Create a token, and print its secret once
    ///
    /// With -o raw, prints only the secret.
    Create {
        /// The token's name
        name: String,
        /// root, monitor, or read|write|admin:NAMESPACE[/PREFIX]. NAMESPACE may be *. Write includes read, and admin includes write
        #[arg(long, required = true, num_args = 1..)]
        grant: Vec<Grant>,
        /// Expire after this long, such as 30d [default: never]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
        /// Also allow login with the certificate from `flaredb cert client NAME`
        #[arg(long)]
        client_cert: bool,
        /// Use the password in this file as the secret, instead of a random one
        #[arg(long, value_name = "FILE", value_parser = crate::args::path(), conflicts_with = "save")]
        secret_file: Option<std::path::PathBuf>,
        #[command(flatten)]
        save: Save,
    },
    /// List the tokens, without their secrets
    List,
    /// Give a token a new secret, print it once, and restart its --ttl
    ///
    /// This ends the overlap of any earlier rotation. With --overlap 0, exits with code 4 if a store has not confirmed it.
    Rotate {
        /// The token's name
        name: String,
        /// How long the old secret stays valid; 0 ends it at once
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = overlap)]
        overlap: Duration,
        #[command(flatten)]
        save: Save,
    },
    /// Revoke a token, and end its open streams
    ///
    /// Exits with code 4 if a store has not confirmed it. That store accepts the token until it reconnects.
    Revoke {
        /// The token's name
        name: String,
    },
}

fn overlap(text: &str) -> Result<Duration, String> {
    rdb_server::config::try_parse_duration(text).map_err(|error| error.to_string())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

impl Auth {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let status = shared.client()?.auth_status().await;
        let is_enabled = match &status {
            Ok(status) => status.enabled,
            Err(error)
                if error.code == Code::Unauthenticated && matches!(self, Auth::Enable(_)) =>
            {
                let text = "auth is already enabled, and the root token is shown only once. To replace a lost one, see `rdb-server --help` for --root-token-file";
                return Err(Error::Io(text.to_owned()));
            }
            Err(error) => return Err(error.clone().into()),
        };
        let Auth::Enable(save) = self else {
            let caller = status?.caller.map(|token| item(&token, None));
            let (word, cells) = (
                if is_enabled { "enabled" } else { "disabled" },
                caller.iter().flat_map(|it| &it.row),
            );
            let mut out = Output::one(shared.output, &["AUTH", "TOKEN", "GRANTS", "EXPIRES"]);
            out.add(Item {
                row: [word]
                    .into_iter()
                    .chain(cells.map(String::as_str))
                    .chain([""; 3])
                    .take(4)
                    .map(str::to_owned)
                    .collect(),
                json: json!({ "enabled": is_enabled, "token": caller.map(|it| it.json) }),
                raw: word.into(),
            })?;
            return out.end().map(|()| ExitCode::SUCCESS);
        };
        let secret = Secret::new(save, is_enabled)?;
        // A retry comes after auth may have taken effect. Without TLS, the store says what is missing.
        let client = match !is_enabled && shared.credentials()?.has_tls() {
            true => shared.with_token(&secret.text)?.client()?,
            false => shared.client()?,
        };
        let enabled = client.enable_auth(EnableRequest { secret: secret.text.clone() }).await;
        if is_enabled {
            enabled?;
            exit::note(
                "flaredb: auth is already enabled on every store; the root token is unchanged",
            );
            return Ok(ExitCode::SUCCESS);
        }
        secret.deliver(shared, "root", enabled)?;
        let tokens = client.list_tokens().await.unwrap_or_default().into_iter();
        for token in tokens.filter(|token| token.name != "root") {
            exit::note(&format!(
                "flaredb: token {} was created before auth was enabled, and is valid: {}",
                token.name,
                token.grants.join(" ")
            ));
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Token {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        match self {
            Token::Create { name, grant, ttl, client_cert, secret_file, save } => {
                let request = CreateTokenRequest {
                    name: name.clone(),
                    grants: grant.iter().map(Grant::to_string).collect(),
                    ttl_ms: ttl.map_or(0, millis),
                    client_certificate: client_cert,
                    ..CreateTokenRequest::default()
                };
                if let Some(file) = secret_file {
                    create_with_password(shared, &client, request, &file).await?;
                } else {
                    let secret = Secret::new(save, false)?;
                    let request = CreateTokenRequest { secret: secret.text.clone(), ..request };
                    secret.deliver(shared, &name, client.create_token(request).await)?;
                }
                warn_if_disabled(&client).await;
                Ok(ExitCode::SUCCESS)
            }
            Token::Rotate { name, overlap, save } => {
                let secret = Secret::new(save, true)?;
                let request = RotateTokenRequest {
                    name: name.clone(),
                    overlap_ms: millis(overlap),
                    secret: secret.text.clone(),
                };
                let change = secret.deliver(shared, &name, client.rotate_token(request).await)?;
                let is_unconfirmed = overlap.is_zero() && !change.pending_stores.is_empty();
                Ok(ExitCode::from(if is_unconfirmed { exit::UNAVAILABLE } else { 0 }))
            }
            Token::Revoke { name } => {
                let change = client.revoke_token(&name).await?;
                exit::note(&format!("flaredb: token {name} is revoked"));
                warn_of_pending(&change);
                Ok(ExitCode::from(if change.pending_stores.is_empty() {
                    0
                } else {
                    exit::UNAVAILABLE
                }))
            }
            Token::List => {
                let mut out = Output::list(shared.output, COLUMNS);
                for token in client.list_tokens().await? {
                    out.add(item(&token, None))?;
                }
                out.end().map(|()| ExitCode::SUCCESS)
            }
        }
    }
}

async fn create_with_password(
    shared: &Shared,
    client: &rdb_client::Client,
    request: CreateTokenRequest,
    file: &std::path::Path,
) -> Result<(), Error> {
    crate::stdin::claim_if_named(file, "the new secret").map_err(Error::Usage)?;
    let password = rdb_server::config::read_password(file).map_err(Error::Usage)?.into();
    let change = client.create_token(CreateTokenRequest { password, ..request }).await?;
    warn_of_pending(&change);
    let mut out = Output::one(shared.output, COLUMNS);
    out.add(item(&change.token.unwrap_or_default(), None))?;
    out.end()
}

pub(super) async fn warn_if_disabled(client: &rdb_client::Client) {
    if client.auth_status().await.is_ok_and(|status| !status.enabled) {
        exit::note("flaredb: tokens are not checked until you run `flaredb auth enable`");
    }
}

fn warn_of_pending(change: &TokenChange) {
    for store in &change.pending_stores {
        exit::note(&format!(
            "flaredb: store {store} has not confirmed the change, and uses the tokens that it last knew until it reconnects"
        ));
    }
}

fn item(token: &auth::Token, secret: Option<&str>) -> Item {
    let now_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, millis);
    let notes = [
        (1..=now_ms).contains(&token.expires_at_ms).then(|| "expired".to_owned()),
        (!token.redis_rules.is_empty()).then(|| format!("Redis user: {}", token.redis_rules)),
        token.client_certificate.then(|| "client certificate".to_owned()),
        (token.old_secret_until_ms > now_ms)
            .then(|| format!("old secret valid until {}", utc(token.old_secret_until_ms))),
    ];
    let cells = [
        Some(token.name.clone()),
        secret.map(str::to_owned),
        Some(text::cell(token.grants.join(" ").as_bytes())),
        Some(if token.expires_at_ms == 0 { "never".to_owned() } else { utc(token.expires_at_ms) }),
        Some(notes.into_iter().flatten().collect::<Vec<_>>().join("; ")),
    ];
    let mut json = json!({
        "name": token.name,
        "grants": token.grants,
        "created_at_ms": token.created_at_ms.to_string(),
        "expires_at_ms": token.expires_at_ms.to_string(),
        "old_secret_until_ms": token.old_secret_until_ms.to_string(),
        "client_certificate": token.client_certificate,
    });
    if let Some(secret) = secret {
        json["secret"] = secret.into();
    }
    Item {
        row: cells.into_iter().flatten().collect(),
        raw: secret.unwrap_or(&token.name).into(),
        json,
    }
}
