//! Runs the TLS handshakes of new clients, and reloads the certificates when their files change.
//!
//! Invariants: only a complete, valid set of files replaces the current one, and a reload never
//! affects an open connection.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ServerConfig, ServerConnection};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;

use kvorum_config::error::SetupError;
use kvorum_config::tls::certificate::CertificateInfo;
use kvorum_config::tls::explain::explain;
use kvorum_config::tls::files::ServerFiles;
use kvorum_config::tls::peer::PeerTlsConfig;
use kvorum_config::tls::{ClientAuth, TlsSettings};
use kvorum_net::stream::Stream;
use kvorum_net::tls_session::TlsSession;
use kvorum_node::common::clock;
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_runtime::thread;
use kvorum_runtime::time::{Instant, timeout};
use kvorum_runtime::{debug, info, warn};

use super::origin::ConnectionOrigin;

/// Interval at which the files are compared with the loaded ones.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between warnings about failed handshakes.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// How long a rejected client has to read the reason.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const PLAINTEXT_ERROR: &[u8] = b"-ERR this port requires TLS\r\n";

/// A valid configuration and what it was built from.
struct LoadedTls {
    settings: TlsSettings,
    files: ServerFiles,
    config: Arc<ServerConfig>,
    peers: Option<PeerTlsConfig>,
    /// The same for the admin port, where probes come without a client certificate.
    admin_config: Arc<ServerConfig>,
    certificate: CertificateInfo,
    authority_warning: Option<String>,
}

impl LoadedTls {
    fn build(settings: &TlsSettings, files: ServerFiles) -> Result<LoadedTls, String> {
        let peers = files.build_for_peers()?;
        let (config, certificate) = files.build(settings)?;
        let authority_warning = files.check_supported(settings)?;
        let auth_clients = match settings.auth_clients {
            ClientAuth::Required | ClientAuth::Optional => ClientAuth::Optional,
            ClientAuth::Off => ClientAuth::Off,
        };
        let (admin_config, _) = files.build(&TlsSettings { auth_clients, ..settings.clone() })?;
        let (config, admin_config) = (Arc::new(config), Arc::new(admin_config));
        Ok(LoadedTls {
            settings: settings.clone(),
            files,
            config,
            admin_config,
            peers,
            certificate,
            authority_warning,
        })
    }

    fn name(&self) -> String {
        self.settings.cert_file.clone().unwrap_or_default().display().to_string()
    }

    fn check_validity(&self) -> Result<(), String> {
        let CertificateInfo { not_before_s, not_after_s, .. } = self.certificate;
        match now_s() {
            now if now > not_after_s => {
                Err(format!("the certificate {} has expired; renew it", self.name()))
            }
            now if now < not_before_s => {
                Err(format!("the certificate {} is not valid yet; check the clock", self.name()))
            }
            _ => Ok(()),
        }
    }

    fn log_warnings(&self) {
        if let Some(warning) = &self.authority_warning {
            warn!("{warning}");
        }
        if !self.certificate.has_alternative_names && self.settings.port != 0 {
            warn!(
                "the certificate {} has no subject alternative name, so clients that check the \
                 host name reject it; issue it with subjectAltName",
                self.name()
            );
        }
    }
}

fn now_s() -> i64 {
    (clock::now().0 / 1_000) as i64
}

/// The TLS state of all listeners of a node.
pub struct TlsAcceptor {
    loaded: RwLock<Arc<LoadedTls>>,
    /// Held during a reload, so that an older one cannot undo CONFIG SET.
    reload_lock: Mutex<()>,
    handshakes: Semaphore,
    warned_at: Mutex<Option<Instant>>,
}

impl fmt::Debug for TlsAcceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsAcceptor").finish_non_exhaustive()
    }
}

impl TlsAcceptor {
    /// Loads the files, and watches them from now on. `None` if nothing uses them. An expired
    /// certificate does not stop the start, because peers and other clients still need the node.
    pub fn start(settings: &TlsSettings) -> io::Result<Option<Arc<TlsAcceptor>>> {
        if !settings.is_enabled() {
            return Ok(None);
        }
        let loaded =
            ServerFiles::read(settings).and_then(|files| LoadedTls::build(settings, files));
        let loaded = loaded.map_err(SetupError)?;
        loaded.log_warnings();
        let acceptor = Arc::new(TlsAcceptor {
            loaded: RwLock::new(Arc::new(loaded)),
            reload_lock: Mutex::default(),
            handshakes: Semaphore::new(settings.handshakes_max),
            warned_at: Mutex::default(),
        });
        let watcher = acceptor.clone();
        // A thread, because reading files blocks. It ends with the process.
        thread::spawn("kvorum-tls", move || watcher.reload_loop())?;
        Ok(Some(acceptor))
    }

    fn current(&self) -> Arc<LoadedTls> {
        self.loaded.read().clone()
    }

    /// The current certificates for the links between nodes; `None` without `tls-cluster`.
    pub fn peer_config(&self) -> Option<PeerTlsConfig> {
        self.current().peers.clone()
    }

    /// Seconds until the certificate expires; negative afterwards.
    pub(super) fn expires_in_s(&self) -> i64 {
        self.current().certificate.not_after_s - now_s()
    }

    /// Applies `change` to the TLS settings, and loads their files. Blocks. On an error nothing has
    /// changed.
    pub(super) fn reload(&self, change: impl FnOnce(&mut TlsSettings)) -> Result<(), String> {
        let _one = self.reload_lock.lock();
        let current = self.current();
        let mut settings = current.settings.clone();
        change(&mut settings);
        let files = ServerFiles::read(&settings)?;
        if (&settings, &files) == (&current.settings, &current.files) {
            return Ok(());
        }
        let next = LoadedTls::build(&settings, files)?;
        if next.certificate != current.certificate {
            next.check_validity()?;
        }
        info!("loaded the TLS certificate {}; new connections use it", next.name());
        next.log_warnings();
        *self.loaded.write() = Arc::new(next);
        Ok(())
    }

    fn reload_loop(&self) {
        let mut reported = Ok(());
        loop {
            let outcome = self
                .reload(|_| {})
                .map_err(|why| format!("cannot reload TLS files; keeping the loaded ones: {why}"))
                .and_then(|()| self.current().check_validity());
            if let Some(why) = outcome.as_ref().err().filter(|_| outcome != reported) {
                warn!("{why}");
            }
            reported = outcome;
            thread::sleep(RELOAD_INTERVAL);
        }
    }

    /// Runs the handshake if the connection has arrived on a TLS listener. `None` if it has failed.
    pub async fn secure(
        acceptor: Option<&TlsAcceptor>,
        stream: Stream,
        origin: &mut ConnectionOrigin,
    ) -> Option<Stream> {
        TlsAcceptor::handshake(acceptor, stream, origin, |loaded| &loaded.config).await
    }

    /// Like [`TlsAcceptor::secure`], but accepts a client without a certificate.
    pub async fn secure_admin(
        acceptor: Option<&TlsAcceptor>,
        stream: Stream,
        origin: &mut ConnectionOrigin,
    ) -> Option<Stream> {
        TlsAcceptor::handshake(acceptor, stream, origin, |loaded| &loaded.admin_config).await
    }

    async fn handshake(
        acceptor: Option<&TlsAcceptor>,
        mut stream: Stream,
        origin: &mut ConnectionOrigin,
        config_of: fn(&LoadedTls) -> &Arc<ServerConfig>,
    ) -> Option<Stream> {
        if !origin.is_tls {
            return Some(stream);
        }
        let acceptor = acceptor?;
        let fail = |why: &dyn fmt::Display| acceptor.report_failure(origin, why);
        let Ok(_permit) = acceptor.handshakes.try_acquire() else {
            fail(&"too many handshakes are unfinished; see tls-handshakes-max");
            return None;
        };
        let loaded = acceptor.current();
        let connection =
            ServerConnection::new(config_of(&loaded).clone()).inspect_err(|why| fail(why)).ok()?;
        // Boxed, or its state would enlarge the task of every plain connection.
        let handshake = Box::pin(accept(&mut stream, connection));
        match timeout(loaded.settings.handshake_timeout, handshake).await {
            Ok(Ok(())) => {}
            // A load balancer's health check.
            Ok(Err(why))
                if matches!(why.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) =>
            {
                return None;
            }
            Ok(Err(why)) => {
                fail(&explain(why, "client"));
                let _ = timeout(CLOSE_TIMEOUT, Box::pin(stream.close_gently())).await;
                return None;
            }
            Err(_) => {
                fail(&"it took longer than tls-handshake-timeout");
                return None;
            }
        }
        if loaded.settings.is_user_from_certificate {
            let certificate = stream.tls()?.peer_certificate();
            origin.certificate_user =
                certificate.and_then(|der| CertificateInfo::parse(&der)?.common_name);
        }
        Some(stream)
    }

    fn report_failure(&self, origin: &ConnectionOrigin, why: &dyn fmt::Display) {
        let (client, mut warned_at) = (&origin.remote, self.warned_at.lock());
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            warn!(%client, "TLS handshake failed; connection closed: {why}");
        } else {
            debug!(%client, "TLS handshake failed; connection closed: {why}");
        }
    }
}

/// Runs the server's side of a handshake. After an error the client has been sent the reason.
async fn accept(stream: &mut Stream, connection: ServerConnection) -> io::Result<()> {
    if !stream.starts_with_tls().await? {
        stream.writer.write_all(PLAINTEXT_ERROR).await?;
        return Err(io::Error::other("the client does not speak TLS"));
    }
    stream.start_tls(TlsSession::new(connection)).await
}
