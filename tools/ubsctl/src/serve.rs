//! `ubsctl serve`: serves the HTTP API and the dashboard with its actions.

use crate::context::{Context, Globals};
use crate::output::print_line;
use daemon::service;
use http_api::{Access, Cluster, Server, Tls, Token};
use operations::{Failure, Session};
use std::io::IsTerminal as _;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use tokio::net::TcpListener;

/// The default of `--timeout`. It outlasts an election, and the dashboard reports a lost quorum after it.
pub(crate) const TIMEOUT_DEFAULT_S: u64 = 10;

pub(crate) const HELP: &str = "Examples:\n  \
    ubsctl serve      # prints a link to the dashboard\n  \
    ubsctl serve --identity viewer.pem --token-file /etc/ublkstor/api/token\n  \
    ubsctl serve --openapi > openapi.json\n\
    Everyone who has the token acts with the identity of this command, and metad enforces its role. Each change is \
    logged on standard error.";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Listen on this IP address and port. An address other than loopback needs --token-file and TLS.
    #[arg(
        long,
        env = "UBS_API_LISTEN",
        value_name = "ADDRESS",
        default_value = "127.0.0.1:7780"
    )]
    listen: SocketAddr,
    /// Accept the token in this file, instead of printing a link with a random one. Needs --identity.
    #[arg(long, env = "UBS_API_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Serve HTTPS with the certificate chain in this PEM file. It is read again when it changes.
    #[arg(
        long,
        env = "UBS_API_TLS_CERT",
        value_name = "FILE",
        requires = "tls_key"
    )]
    tls_cert: Option<PathBuf>,
    /// Read the private key of the certificate from this PEM file.
    #[arg(
        long,
        env = "UBS_API_TLS_KEY",
        value_name = "FILE",
        requires = "tls_cert"
    )]
    tls_key: Option<PathBuf>,
    /// Accept requests for these host names, separated by commas, besides localhost and the server's own address.
    #[arg(long = "host-name", env = "UBS_API_HOST_NAMES", value_name = "NAMES", value_delimiter = ',', value_parser = parse_host_name)]
    host_names: Vec<String>,
    /// Print the OpenAPI description and exit. This needs no cluster.
    #[arg(long)]
    openapi: bool,
}

fn parse_host_name(text: &str) -> Result<String, String> {
    let name = text.trim();
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    if is_plain && !name.is_empty() || name.parse::<Ipv6Addr>().is_ok() {
        return Ok(name.to_owned());
    }
    Err("use a name or an IP address without a scheme or a port, such as storage.example".into())
}

impl Args {
    fn check(&self, has_explicit_identity: bool, is_terminal: bool) -> Result<(), Failure> {
        let (listen, is_service) = (self.listen, self.token_file.is_some());
        let is_protected = is_service && self.tls_cert.is_some();
        if !listen.ip().to_canonical().is_loopback() && !is_protected {
            return Err(Failure::usage(format!(
                "other machines can reach {listen}; add --token-file, --tls-cert and --tls-key, or listen on loopback and \
                 use an SSH tunnel"
            )));
        }
        if is_service && !has_explicit_identity {
            return Err(Failure::usage(
                "everyone who has the token acts with this command's identity, so choose it with --identity FILE; use \
                 `--identity none` if the cluster has no security",
            ));
        }
        if !is_service && !is_terminal {
            return Err(Failure::usage(
                "a random token is printed only to a terminal; add --token-file and --identity to run as a service",
            ));
        }
        Ok(())
    }
}

pub(crate) async fn run(args: Args, globals: &Globals) -> Result<(), Failure> {
    if args.openapi {
        print_line(&format!("{:#}", http_api::description()));
        return Ok(());
    }
    let has_explicit_identity = globals
        .identity
        .as_deref()
        .is_some_and(|path| !path.is_empty());
    args.check(has_explicit_identity, std::io::stdout().is_terminal())?;
    let (token, link) = match &args.token_file {
        Some(path) => (Token::read(path)?, None),
        None => {
            let (token, text) = Token::random();
            (token, Some(format!("#token={text}")))
        }
    };
    let tls = args
        .tls_cert
        .zip(args.tls_key)
        .map(|(certificate, key)| Tls::load(certificate, key))
        .transpose()?;
    let cluster = connect(globals)?;
    let listening = TcpListener::bind(args.listen)
        .await
        .and_then(|it| Ok((it.local_addr()?, it)));
    let (address, listener) = listening.map_err(|error| {
        Failure::error(format!(
            "cannot listen on {}: {error}; choose another address with --listen",
            args.listen
        ))
    })?;
    let stop = crate::interrupt::stop_signal()?;
    service::init_logging("warn,http_api=info,ubsctl=info").map_err(Failure::Error)?;
    let url = format!(
        "{}://{address}/",
        if tls.is_some() { "https" } else { "http" }
    );
    match link {
        Some(fragment) => print_line(&format!(
            "Open this link, and keep it secret. Press Ctrl-C to stop.\n\n  {url}{fragment}\n"
        )),
        None => tracing::info!("listening on {url}"),
    }
    let access = Access {
        token,
        host_names: args.host_names,
    };
    Server {
        listener,
        tls,
        access,
        cluster,
    }
    .run(stop)
    .await;
    Ok(())
}

fn connect(globals: &Globals) -> Result<Cluster, Failure> {
    let context = Context::new(globals)?;
    if let Some(identity) = context.identity.clone() {
        identity.spawn_renewal(&context.client);
    }
    Ok(Cluster {
        session: Session::clone(&context),
        has_identity: context.identity.is_some(),
        config_path: globals.config_path().to_owned(),
        connect: bucket_s3::connect,
        surveys: Default::default(),
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn a_service_needs_a_token_file_and_an_identity_and_another_address_needs_tls() {
        const TLS: &str = "--tls-cert c --tls-key k";
        for (options, has_identity, is_terminal, is_allowed) in [
            (String::new(), false, true, true),
            (String::new(), true, false, false),
            ("--token-file t".into(), true, false, true),
            ("--token-file t".into(), false, true, false),
            ("--listen [::1]:1 --token-file t".into(), true, false, true),
            (
                "--listen 0.0.0.0:1 --token-file t".into(),
                true,
                true,
                false,
            ),
            (format!("--listen 192.0.2.1:1 {TLS}"), true, true, false),
            (
                format!("--listen [::]:1 --token-file t {TLS}"),
                true,
                false,
                true,
            ),
        ] {
            let line = Line::parse_from(std::iter::once("serve").chain(options.split_whitespace()));
            assert_eq!(
                line.args.check(has_identity, is_terminal).is_ok(),
                is_allowed,
                "{options}"
            );
        }
    }
}
