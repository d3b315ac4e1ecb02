//! The network between the nodes: a TCP proxy in front of each node's peer port.
//!
//! Every node announces its proxy as its peer address, so nodes that join later use the proxies
//! too. A proxy learns which node has connected from the first bytes of the handshake.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::iter;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use socket2::{SockFilter, SockRef};

use crate::harness::nodes::WAN_ROUND_TRIP;

use super::{Cut, Edge};

/// Offset of the sender's id in its first packet: after the packet header (7 bytes), two format
/// numbers and the hash of the cluster name.
const NODE_ID_OFFSET: usize = 19;

/// What precedes the sender's id in the server name of a TLS handshake.
const NODE_ID_PREFIX: &str = "from-n";

/// How many reads a slow link has in flight, like a TCP window.
const WINDOW_READS: usize = 256;

/// A BPF program that accepts no byte of any packet.
const DROP_ALL: [SockFilter; 1] = [SockFilter::new(0x06, 0, 0, 0)];

#[derive(Debug, Default)]
struct State {
    cuts: BTreeMap<Edge, Cut>,
    round_trip: Duration,
    regions: BTreeMap<usize, usize>,
    /// The bytes per second of each connection between regions.
    wan_rate: Option<u64>,
    /// The same for the connections of single nodes.
    rates: BTreeMap<usize, Option<u64>>,
    connections: BTreeMap<u64, (Edge, [Arc<TcpStream>; 2])>,
    next_id: u64,
}

impl State {
    fn round_trip(&self, (from, to): Edge) -> Duration {
        if self.regions.get(&from) == self.regions.get(&to) {
            self.round_trip
        } else {
            WAN_ROUND_TRIP
        }
    }

    fn transfer_time(&self, (from, to): Edge, size: usize) -> Duration {
        let wan_rate = self.wan_rate.filter(|_| self.regions.get(&from) != self.regions.get(&to));
        let rate = [from, to].iter().filter_map(|id| *self.rates.get(id)?).chain(wan_rate).min();
        rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(size as f64 / rate as f64))
    }

    fn is_reset(&self, (from, to): Edge) -> bool {
        [(from, to), (to, from)].iter().any(|edge| self.cuts.get(edge) == Some(&Cut::Reset))
    }
}

/// The cuts that all proxies of a cluster obey.
#[derive(Debug, Default)]
pub(super) struct Network {
    state: Mutex<State>,
    changed: Condvar,
    /// Whether a stall also drops packets, so that the sender's TCP gets no ACK and backs off.
    drops_packets: bool,
}

impl Network {
    pub(super) fn new(drops_packets: bool) -> Network {
        Network { drops_packets, ..Network::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no proxy panics")
    }

    /// Slows down the connections that are opened from now on.
    pub(super) fn set_round_trip(&self, round_trip: Duration) {
        self.state().round_trip = round_trip;
    }

    pub(super) fn set_wan_rate(&self, rate: Option<u64>) {
        self.state().wan_rate = rate;
    }

    pub(super) fn set_rate(&self, node: usize, rate: Option<u64>) {
        self.state().rates.insert(node, rate);
    }

    pub(super) fn set_region(&self, node: usize, region: usize) {
        self.state().regions.insert(node, region);
    }

    pub(super) fn set_cuts(&self, cuts: BTreeMap<Edge, Cut>) {
        let mut state = self.state();
        state.cuts = cuts;
        for (_, ends) in state.connections.values().filter(|(edge, _)| state.is_reset(*edge)) {
            ends.iter().for_each(|end| drop(end.shutdown(Shutdown::Both)));
        }
        for &((from, to), ref ends) in state.connections.values().filter(|_| self.drops_packets) {
            for (edge, end) in [(from, to), (to, from)].iter().zip(ends) {
                set_dropping(end, state.cuts.get(edge) == Some(&Cut::Stall));
            }
        }
        self.changed.notify_all();
    }

    fn wait_while_stalled(&self, edge: Edge) {
        let is_stalled = |state: &mut State| state.cuts.get(&edge) == Some(&Cut::Stall);
        drop(self.changed.wait_while(self.state(), is_stalled).expect("no proxy panics"));
    }

    fn relay(&self, mut initiator: TcpStream, to: usize, target: SocketAddr) -> io::Result<()> {
        let (from, hello) = read_hello(&mut initiator)?;
        self.wait_while_stalled((from, to));
        let ends = [initiator, TcpStream::connect(target)?].map(Arc::new);
        ends.iter().try_for_each(|end| end.set_nodelay(true))?;
        let id = {
            let mut state = self.state();
            if state.is_reset((from, to)) {
                return Ok(());
            }
            state.next_id += 1;
            let id = state.next_id;
            state.connections.insert(id, ((from, to), ends.clone()));
            id
        };
        let [initiator, acceptor] = [&*ends[0], &*ends[1]];
        thread::scope(|scope| {
            scope.spawn(|| self.pump((to, from), acceptor, initiator));
            self.pump((from, to), (&hello[..]).chain(initiator), acceptor);
        });
        self.state().connections.remove(&id);
        Ok(())
    }

    fn pump(&self, edge: Edge, mut source: impl Read, sink: &TcpStream) {
        let (mut buffer, delay) = (vec![0; 16 << 10], self.state().round_trip(edge) / 2);
        let mut reads = iter::from_fn(|| {
            let len = source.read(&mut buffer).ok().filter(|&len| len > 0)?;
            Some((Instant::now() + delay, buffer[..len].to_vec()))
        });
        if delay.is_zero() {
            return self.deliver(edge, reads, sink);
        }
        let (sender, in_flight) = mpsc::sync_channel(WINDOW_READS);
        thread::scope(move |scope| {
            scope.spawn(move || self.deliver(edge, in_flight.into_iter(), sink));
            let _ = reads.try_for_each(move |read| sender.send(read));
        });
    }

    /// Writes each read when it is due, and then closes the connection.
    fn deliver(
        &self,
        edge: Edge,
        mut reads: impl Iterator<Item = (Instant, Vec<u8>)>,
        mut sink: &TcpStream,
    ) {
        let _ = reads.try_for_each(|(due, bytes)| {
            let transfer_time = self.state().transfer_time(edge, bytes.len());
            thread::sleep(due.saturating_duration_since(Instant::now()) + transfer_time);
            self.wait_while_stalled(edge);
            sink.write_all(&bytes)
        });
        // Closing a connection does not cross a cut either.
        self.wait_while_stalled(edge);
        let _ = sink.shutdown(Shutdown::Both);
    }
}

/// Has the kernel drop the packets for a socket before TCP sees them, or ends that.
fn set_dropping(socket: &TcpStream, drops: bool) {
    match drops {
        true => SockRef::from(socket).attach_filter(&DROP_ALL).expect("the filter is valid"),
        // It may have none.
        false => _ = SockRef::from(socket).detach_filter(),
    }
}

/// Returns the id of the node that has connected, and the bytes that were read to learn it.
fn read_hello(initiator: &mut TcpStream) -> io::Result<(usize, Vec<u8>)> {
    let mut hello = vec![0; NODE_ID_OFFSET + 2];
    initiator.read_exact(&mut hello)?;
    if hello.starts_with(b"KVPR") {
        let from = u16::from_le_bytes([hello[NODE_ID_OFFSET], hello[NODE_ID_OFFSET + 1]]);
        return Ok((from.into(), hello));
    }
    // A TLS record has a header of five bytes, which ends with its size.
    hello.resize(5 + usize::from(u16::from_be_bytes([hello[3], hello[4]])), 0);
    initiator.read_exact(&mut hello[NODE_ID_OFFSET + 2..])?;
    let text = String::from_utf8_lossy(&hello);
    let from =
        text.split_once(NODE_ID_PREFIX).and_then(|(_, name)| name.split('.').next()?.parse().ok());
    Ok((from.unwrap_or_else(|| panic!("the handshake has another format: {hello:?}")), hello))
}

/// The listener in front of one node. It is dropped with the node's process, so that peers get
/// "connection refused" as they would without it.
#[derive(Debug)]
pub(super) struct Proxy {
    address: SocketAddr,
    is_closed: Arc<AtomicBool>,
    acceptor: Option<JoinHandle<()>>,
}

impl Proxy {
    pub(super) fn open(
        network: &Arc<Network>,
        node: usize,
        address: SocketAddr,
        target: SocketAddr,
    ) -> io::Result<Proxy> {
        let listener = TcpListener::bind(address)?;
        let is_closed = Arc::new(AtomicBool::new(false));
        let (network, closed) = (network.clone(), is_closed.clone());
        let acceptor = thread::spawn(move || {
            let is_open = |_: &_| !closed.load(Ordering::SeqCst);
            for initiator in listener.incoming().take_while(is_open).flatten() {
                let network = network.clone();
                thread::spawn(move || network.relay(initiator, node, target));
            }
        });
        Ok(Proxy { address, is_closed, acceptor: Some(acceptor) })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // A connection wakes the thread that accepts.
        if TcpStream::connect_timeout(&self.address, Duration::from_secs(5)).is_ok() {
            self.acceptor.take().map(JoinHandle::join);
        }
    }
}

#[test]
fn dropped_packets_arrive_only_when_they_are_sent_again() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut receiver, mut byte) = (listener.accept().unwrap().0, [0]);
    set_dropping(&receiver, true);
    sender.write_all(b"x").unwrap();
    receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    assert_eq!(receiver.read(&mut byte).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    set_dropping(&receiver, false);
    receiver.set_read_timeout(Some(crate::harness::WITHIN)).unwrap();
    receiver.read_exact(&mut byte).unwrap();
    assert_eq!(&byte, b"x");
}
