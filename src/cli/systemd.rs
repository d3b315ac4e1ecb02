//! Notifications to systemd, by the protocol of sd_notify(3).

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use kvorum_runtime::warn;

/// Reports that the start is complete, if a service manager waits for that. Readiness that depends
/// on other nodes is not awaited: the first node of a cluster would never finish starting.
pub(super) fn notify_started(status: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let message = format!("READY=1\nSTATUS={status}");
    let send = || UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address(&name)?);
    if let Err(why) = send() {
        warn!(%why, "cannot notify the service manager; it may consider the start failed");
    }
}

fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}
