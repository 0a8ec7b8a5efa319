//! The console's listener: either on loopback with a one-time link, or on any address with TLS and named users.

use crate::commands::CommandRunner;
use crate::daemon_client::{DaemonClient, DaemonConnector, DaemonStream};
use crate::routes::ConsoleServer;
use crate::sessions::{hash_token, random_token};
use crate::users;
use anyhow::{Context, Result};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use skep_os::AtomicFile;
use skep_tls::TlsIdentity;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

const CONNECTIONS_MAX: usize = 512;
/// A connection is closed unless it presents a session token within this time. Closing is harmless, because browsers
/// reconnect for their next request.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(30);
const PING_PERIOD: Duration = Duration::from_secs(30);
/// Interval between reloads of the users file and the certificate.
const RELOAD_PERIOD: Duration = Duration::from_secs(2);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub enum LoginMode {
    /// The console listens on loopback, and the user logs in by opening a URL that works only once. Port 0 picks a free
    /// port.
    Link { port: u16 },
    /// The console serves HTTPS on `address`, and the accounts in the `users` file log in with passwords. If the
    /// `certificate` file is missing, a self-signed certificate is generated.
    Users { address: String, certificate: PathBuf, users: PathBuf },
}

pub struct ConsoleListener {
    listener: TcpListener,
    site: Arc<ConsoleServer>,
    certificate: Option<ServerCertificate>,
    /// The URL at which users open the console.
    pub url: String,
}

struct ServerCertificate {
    path: PathBuf,
    pem: Vec<u8>,
    acceptor: TlsAcceptor,
}

impl ServerCertificate {
    fn read(path: &Path) -> Result<Self> {
        let source = path.display().to_string();
        let pem = std::fs::read(path).context(source.clone())?;
        let mut config = skep_tls::build_server_config(TlsIdentity::from_pem(&pem, &pem, &source)?, None)?;
        config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        Ok(Self { path: path.to_owned(), pem, acceptor: Arc::new(config).into() })
    }

    fn read_or_generate(path: &Path, log_line: fn(&str)) -> Result<Self> {
        if !path.exists() {
            let made = rcgen::generate_simple_self_signed(["skep-console.invalid".to_owned()])?;
            let pem = made.cert.pem() + &made.signing_key.serialize_pem();
            AtomicFile::new(path).mode(0o600).write(pem.as_bytes()).with_context(|| path.display().to_string())?;
            log_line(&format!("made the self-signed certificate {}", path.display()));
        }
        let read = Self::read(path)?;
        let chain = skep_tls::parse_certificates(&read.pem, "the certificate")?;
        let fingerprint = chain.first().map(|first| hex::encode(<sha2::Sha256 as sha2::Digest>::digest(first)));
        log_line(&format!("the certificate's SHA-256 is {}", fingerprint.unwrap_or_default()));
        Ok(read)
    }
}

impl ConsoleListener {
    /// Binds the console's listener. `log_line` is the callback that writes a log line.
    ///
    /// # Errors
    /// The address is in use, or a file is malformed.
    pub async fn bind(
        access: LoginMode,
        dial: DaemonConnector,
        commands: CommandRunner,
        log_line: fn(&str),
    ) -> Result<Self> {
        let (address, certificate, users) = match access {
            LoginMode::Link { port } => (format!("127.0.0.1:{port}"), None, None),
            LoginMode::Users { address, certificate, users } => {
                if users::read_users_file(&users)?.is_empty() {
                    log_line(
                        "the console has no users yet: run skep console adduser NAME, or skep access create --console",
                    );
                }
                let address = if address.starts_with(':') { format!("0.0.0.0{address}") } else { address };
                (address, Some(ServerCertificate::read_or_generate(&certificate, log_line)?), Some(users))
            }
        };
        let listener = TcpListener::bind(&address).await.with_context(|| format!("cannot listen on {address}"))?;
        let key = users.is_none().then(random_token);
        let own = listener.local_addr()?;
        let url = key.as_ref().map_or_else(|| format!("https://{own}/"), |key| format!("http://{own}/#key={key}"));
        let daemon = DaemonClient::new(dial);
        let key = Mutex::new(key.as_deref().map(hash_token));
        let site = ConsoleServer {
            daemon,
            commands,
            users,
            key,
            sessions: Mutex::default(),
            terminals: Default::default(),
            log_line,
        };
        Ok(Self { listener, site: Arc::new(site), certificate, url })
    }

    pub async fn serve(mut self) -> Infallible {
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let mut looks = tokio::time::interval(RELOAD_PERIOD);
        let mut last_logged = String::new();
        loop {
            let next = async { (places.clone().acquire_owned().await, self.listener.accept().await) };
            tokio::select! {
                (place, accepted) = next => match accepted {
                    Ok((stream, from)) => {
                        let site = self.site.clone();
                        let tls = self.certificate.as_ref().map(|own| own.acceptor.clone());
                        tokio::spawn(async move { (serve_client(site, stream, from.ip().to_canonical(), tls).await, place) });
                    }
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                },
                _ = looks.tick() => {
                    let site = self.site.clone();
                    tokio::spawn(tokio::time::timeout(RELOAD_PERIOD, async move { site.end_revoked_sessions().await }));
                    let trouble = self.reload_users_and_certificate().err().map(|error| format!("{error:#}")).unwrap_or_default();
                    if trouble != last_logged && !trouble.is_empty() {
                        (self.site.log_line)(&trouble);
                    }
                    last_logged = trouble;
                }
            }
        }
    }

    /// Reloads the users file and the certificate. A malformed users file locks everyone out; a malformed certificate
    /// leaves the previous one in use.
    fn reload_users_and_certificate(&mut self) -> Result<()> {
        let users = self.site.users.as_deref().map_or(Ok(Vec::new()), users::read_users_file);
        self.site.lock_sessions().end_invalid_sessions(users.as_deref().unwrap_or_default(), Instant::now());
        if let Some(own) =
            self.certificate.as_mut().filter(|own| std::fs::read(&own.path).is_ok_and(|pem| pem != own.pem))
        {
            *own = ServerCertificate::read(&own.path)?;
        }
        users.map(drop)
    }
}

async fn serve_client(
    site: Arc<ConsoleServer>,
    stream: TcpStream,
    from: IpAddr,
    tls: Option<TlsAcceptor>,
) -> Option<()> {
    let is_known = Arc::new(AtomicBool::new(false));
    let served = async {
        stream.set_nodelay(true).ok()?;
        let stream: Box<dyn DaemonStream> = match tls {
            Some(tls) => Box::new(tls.accept(stream).await.ok()?),
            None => Box::new(stream),
        };
        let service = service_fn(|request| {
            is_known.fetch_or(site.find_session(request.headers()).is_some(), Ordering::Relaxed);
            let site = site.clone();
            Box::pin(async move { Ok::<_, Infallible>(site.handle_request(from, request).await) })
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http2().timer(TokioTimer::new()).keep_alive_interval(PING_PERIOD);
        builder.serve_connection(TokioIo::new(stream), service).await.ok()
    };
    let mut served = Box::pin(served);
    match tokio::time::timeout(UNAUTHENTICATED_TIMEOUT, &mut served).await {
        Err(_) if is_known.load(Ordering::Relaxed) => served.await,
        _ => None,
    }
}
