//! A link between two nodes that a test can cut: a small TCP relay.
//!
//! Each node gets the address of a relay instead of its peer's own, with one relay per direction of
//! connecting. A partition therefore needs no privileges and starts at an exact time: once
//! [`Link::cut`] returns, nothing that either end writes arrives and new connections are refused,
//! until [`Link::heal`].

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How often the relay polls its control flags and its listener.
const POLL_INTERVAL: Duration = Duration::from_millis(3);

#[derive(Debug)]
struct RelayControl {
    /// The state that the test requested.
    open: AtomicBool,
    /// The actual state: a listener exists and connections may be open.
    listening: AtomicBool,
    over: AtomicBool,
    /// Bytes per second for each connection in each direction; 0 means no limit.
    rate: AtomicU64,
    /// If it records: the bytes that have passed, for each connection and direction.
    recording: Option<Mutex<Vec<Vec<u8>>>>,
}

/// A relay from `address` to a target address.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) address: SocketAddr,
    control: Arc<RelayControl>,
}

impl Link {
    /// A relay on `address`, which must be free, to `target`, which need not be up yet.
    pub(crate) fn open(address: SocketAddr, target: SocketAddr, records: bool) -> Link {
        let control = Arc::new(RelayControl {
            open: AtomicBool::new(true),
            listening: AtomicBool::new(false),
            over: AtomicBool::new(false),
            rate: AtomicU64::new(0),
            recording: records.then(Mutex::default),
        });
        let link = Link { address, control: Arc::clone(&control) };
        thread::spawn(move || relay(address, target, &control));
        link
    }

    /// Closes every connection, drops data in flight, and refuses new connections.
    pub(crate) fn cut(&self) {
        self.control.open.store(false, Ordering::SeqCst);
        while self.control.listening.load(Ordering::SeqCst) {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Limits each connection to `rate` bytes per second in each direction; 0 means no limit.
    pub(crate) fn throttle(&self, rate: u64) {
        self.control.rate.store(rate, Ordering::SeqCst);
    }

    /// The bytes that have passed, for each connection and direction.
    pub(crate) fn recording(&self) -> Vec<Vec<u8>> {
        let recording = self.control.recording.as_ref().expect("the link records");
        recording.lock().expect("no relay panics").clone()
    }

    /// Lets connections through again.
    pub(crate) fn heal(&self) {
        self.control.open.store(true, Ordering::SeqCst);
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.control.over.store(true, Ordering::SeqCst);
    }
}

fn relay(address: SocketAddr, target: SocketAddr, control: &Arc<RelayControl>) {
    let mut listener: Option<TcpListener> = None;
    let streams: Arc<Mutex<Vec<TcpStream>>> = Arc::default();
    while !control.over.load(Ordering::SeqCst) {
        if !control.open.load(Ordering::SeqCst) {
            listener = None;
            close_all(&streams);
            control.listening.store(false, Ordering::SeqCst);
        } else if let Some(listener) = &listener {
            // Accept all pending connections, then sleep.
            while let Ok((from, _)) = listener.accept() {
                let _ = connect_streams(from, target, &streams, control);
            }
        } else if let Ok(fresh) = TcpListener::bind(address) {
            fresh.set_nonblocking(true).expect("the listener becomes non-blocking");
            control.listening.store(true, Ordering::SeqCst);
            listener = Some(fresh);
        }
        thread::sleep(POLL_INTERVAL);
    }
    close_all(&streams);
}

fn close_all(streams: &Mutex<Vec<TcpStream>>) {
    for stream in streams.lock().expect("no relay panics").drain(..) {
        let _ = stream.shutdown(Shutdown::Both);
    }
}

fn connect_streams(
    from: TcpStream,
    target: SocketAddr,
    streams: &Mutex<Vec<TcpStream>>,
    control: &Arc<RelayControl>,
) -> io::Result<()> {
    from.set_nonblocking(false)?;
    let to = TcpStream::connect_timeout(&target, Duration::from_secs(1))?;
    from.set_nodelay(true)?;
    to.set_nodelay(true)?;
    streams.lock().expect("no relay panics").extend([from.try_clone()?, to.try_clone()?]);
    let (back_from, back_to) = (to.try_clone()?, from.try_clone()?);
    let (there, back) = (Arc::clone(control), Arc::clone(control));
    thread::spawn(move || pump(from, to, &there));
    thread::spawn(move || pump(back_from, back_to, &back));
    Ok(())
}

fn pump(mut from: TcpStream, mut to: TcpStream, control: &RelayControl) {
    let mut buffer = vec![0; 64 << 10];
    let recording = || control.recording.as_ref().map(|all| all.lock().expect("no relay panics"));
    let track = recording().map_or(0, |mut all| {
        all.push(Vec::new());
        all.len() - 1
    });
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        if let Some(mut all) = recording() {
            all[track].extend_from_slice(&buffer[..len]);
        }
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
        let rate = control.rate.load(Ordering::SeqCst);
        if rate > 0 {
            // A pause can last seconds, and must end when the limit is lifted.
            let end = Instant::now() + Duration::from_secs_f64(len as f64 / rate as f64);
            while Instant::now() < end && control.rate.load(Ordering::SeqCst) == rate {
                thread::sleep(POLL_INTERVAL.min(end.saturating_duration_since(Instant::now())));
            }
        }
    }
    let _ = to.shutdown(Shutdown::Write);
    let _ = from.shutdown(Shutdown::Read);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_link_drops_traffic_until_healed() {
        let target = TcpListener::bind("127.0.0.1:0").unwrap();
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let link = Link::open(free, target.local_addr().unwrap(), false);
        let connect = || {
            (0..200).find_map(|_| {
                thread::sleep(POLL_INTERVAL);
                TcpStream::connect(link.address).ok()
            })
        };
        let ping = |mut near: TcpStream| {
            let (mut far, _) = target.accept().unwrap();
            near.write_all(b"ping").unwrap();
            let mut received = [0; 4];
            far.read_exact(&mut received).unwrap();
            assert_eq!(&received, b"ping");
            (near, far)
        };
        let (mut near, mut far) = ping(connect().unwrap());
        link.cut();
        let _ = near.write_all(b"lost");
        assert_eq!(far.read(&mut [0; 4]).unwrap(), 0);
        assert!(TcpStream::connect(link.address).is_err());
        link.heal();
        ping(connect().unwrap());
    }
}
