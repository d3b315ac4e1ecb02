//! The network of a simulation (tests only): TCP connections with latency, a window, short reads
//! and partitions. All machines share the loopback address, and differ in their ports.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::ReadBuf;

use kvorum_runtime::simulator::{self, ProcessId, block_on};
use kvorum_runtime::time::{Instant, timeout};

/// The bytes that one direction holds before its writer has to wait.
const WINDOW_SIZE: usize = 1 << 20;

/// The latency that every segment has on top of that of its link, in microseconds.
const JITTER_US: std::ops::Range<u64> = 20..400;

/// One in this many writes arrives in two parts.
const SPLIT_ODDS: u32 = 16;

/// Under a rate limit, bytes arrive in this many portions.
const BURSTS_PER_S: u64 = 50;

/// The machine of the test's clients. No partition or slow link affects it.
const CLIENTS: usize = 0;

/// A direction between two machines: from, to.
pub type Edge = (usize, usize);

/// What a cut does to connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cut {
    /// Bytes are held back and arrive after the heal, as when packets are dropped and TCP resends.
    Stall,
    /// Connections end and bytes in flight are lost, as behind a firewall that rejects.
    Reset,
}

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::default();
}

#[derive(Default)]
struct Network {
    listeners: BTreeMap<u16, Backlog>,
    /// Pipes `2n` and `2n + 1` are the directions of one connection.
    pipes: BTreeMap<u64, Pipe>,
    next_pipe: u64,
    cuts: BTreeMap<Edge, Cut>,
    round_trip: Duration,
    client_round_trip: Duration,
    lookup_time: Duration,
    do_lookups_fail: bool,
    /// The region of each machine, if there are regions.
    regions: BTreeMap<usize, usize>,
    /// The round trip between regions, and the bytes per second of each such connection.
    wan: (Duration, Option<u64>),
    /// The bytes per second that each direction of a machine's connections to other nodes carries.
    rates: BTreeMap<usize, u64>,
    /// The tasks that wait for a change of the cuts.
    stalled: Vec<Waker>,
}

struct Backlog {
    process: ProcessId,
    /// The pipes that new connections write to.
    connections: VecDeque<u64>,
    acceptor: Option<Waker>,
}

/// One direction of a connection.
struct Pipe {
    edge: Edge,
    /// The processes at its ends; `None` once they have closed them.
    writer: Option<ProcessId>,
    reader: Option<ProcessId>,
    /// With their times of arrival. An empty one is the end.
    segments: VecDeque<(Instant, Bytes)>,
    size: usize,
    is_reset: bool,
    /// Under a rate limit, when the reader gets more.
    next_read: Instant,
    waiting: Vec<Waker>,
}

impl Pipe {
    fn wake(&mut self) {
        self.waiting.drain(..).for_each(Waker::wake);
    }
}

fn wait<T>(waiting: &mut Vec<Waker>, context: &Context<'_>) -> Poll<T> {
    if !waiting.iter().any(|waker| waker.will_wake(context.waker())) {
        waiting.push(context.waker().clone());
    }
    Poll::Pending
}

impl Network {
    fn pipe(&mut self, id: u64) -> &mut Pipe {
        self.pipes.get_mut(&id).expect("a pipe exists while one of its ends is open")
    }

    /// Whether either direction is cut in this way.
    fn cut_between(&self, (from, to): Edge, how: Cut) -> bool {
        [(from, to), (to, from)].iter().any(|edge| self.cuts.get(edge) == Some(&how))
    }

    fn crosses_regions(&self, (from, to): Edge) -> bool {
        self.regions.get(&from).zip(self.regions.get(&to)).is_some_and(|(one, other)| one != other)
    }

    fn latency(&self, (from, to): Edge) -> Duration {
        let round_trip = match from == CLIENTS || to == CLIENTS {
            true => self.client_round_trip,
            false if self.crosses_regions((from, to)) => self.wan.0,
            false => self.round_trip,
        };
        round_trip / 2 + Duration::from_micros(fastrand::u64(JITTER_US))
    }

    fn rate(&self, (from, to): Edge) -> Option<u64> {
        let rates = [from, to].into_iter().filter_map(|machine| self.rates.get(&machine).copied());
        let wan_rate = self.wan.1.filter(|_| self.crosses_regions((from, to)));
        rates.chain(wan_rate).min().filter(|_| from != CLIENTS && to != CLIENTS)
    }

    fn send(&mut self, id: u64, bytes: Bytes) {
        let edge = self.pipe(id).edge;
        let due = Instant::now() + self.latency(edge);
        let pipe = self.pipe(id);
        pipe.size += bytes.len();
        pipe.segments.push_back((due, bytes));
        if pipe.segments.len() == 1 {
            pipe.wake();
        }
    }

    fn close_writer(&mut self, id: u64) {
        if self.pipes.get_mut(&id).is_some_and(|pipe| pipe.writer.take().is_some()) {
            self.send(id, Bytes::new());
            self.remove_if_closed(id);
        }
    }

    fn close_reader(&mut self, id: u64) {
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.reader = None;
            pipe.wake();
            self.remove_if_closed(id);
        }
    }

    fn remove_if_closed(&mut self, id: u64) {
        let is_closed = |pipe: &Pipe| pipe.writer.is_none() && pipe.reader.is_none();
        if [id, id ^ 1].iter().all(|id| is_closed(&self.pipes[id])) {
            self.pipes.remove(&id);
            self.pipes.remove(&(id ^ 1));
        }
    }

    fn close_listener(&mut self, port: u16) {
        for id in self.listeners.remove(&port).into_iter().flat_map(|backlog| backlog.connections) {
            self.close_writer(id);
            self.close_reader(id ^ 1);
        }
    }

    /// Whether the writer of a pipe has learned that nobody reads it.
    fn is_broken(&self, id: u64) -> bool {
        let pipe = &self.pipes[&id];
        pipe.is_reset || pipe.reader.is_none() && !self.cut_between(pipe.edge, Cut::Stall)
    }

    /// Connects the current process to `port`, and returns the pipe that it writes to.
    fn open(&mut self, edge: Edge, port: u16) -> io::Result<u64> {
        if self.cut_between(edge, Cut::Reset) {
            return Err(ErrorKind::ConnectionReset.into());
        }
        let backlog = self.listeners.get_mut(&port).ok_or(ErrorKind::ConnectionRefused)?;
        let (id, near, far) = (self.next_pipe, simulator::current_process(), backlog.process);
        self.next_pipe += 2;
        backlog.connections.push_back(id + 1);
        backlog.acceptor.take().into_iter().for_each(Waker::wake);
        let pipe = |edge, writer, reader| Pipe {
            edge,
            writer: Some(writer),
            reader: Some(reader),
            segments: VecDeque::new(),
            size: 0,
            is_reset: false,
            next_read: Instant::now(),
            waiting: Vec::new(),
        };
        self.pipes.insert(id, pipe(edge, near, far));
        self.pipes.insert(id + 1, pipe((edge.1, edge.0), far, near));
        Ok(id)
    }
}

/// The ports of a machine are this many, from its id times this on.
const PORTS_PER_MACHINE: usize = 100;

/// The address of one of a machine's ports.
pub fn address_of(machine: usize, nth: usize) -> SocketAddr {
    let port = u16::try_from(machine * PORTS_PER_MACHINE + nth).expect("few machines");
    (Ipv4Addr::LOCALHOST, port).into()
}

/// The only name is `localhost`.
pub(crate) fn look_up(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let time = NETWORK.with_borrow(|network| network.lookup_time);
    block_on(simulator::sleep_until(Instant::after(time)));
    match host == "localhost" && !NETWORK.with_borrow(|network| network.do_lookups_fail) {
        true => Ok(vec![(Ipv4Addr::LOCALHOST, port).into()]),
        false => Err(io::Error::other("unknown name")),
    }
}

/// Sets how long each lookup of a name takes.
pub fn set_lookup_time(time: Duration) {
    NETWORK.with_borrow_mut(|network| network.lookup_time = time);
}

pub fn fail_lookups() {
    NETWORK.with_borrow_mut(|network| network.do_lookups_fail = true);
}

pub fn cuts() -> BTreeMap<Edge, Cut> {
    NETWORK.with_borrow(|network| network.cuts.clone())
}

/// Replaces the cuts.
pub fn set_cuts(cuts: BTreeMap<Edge, Cut>) {
    NETWORK.with_borrow_mut(|network| {
        network.cuts = cuts;
        for id in Vec::from_iter(network.pipes.keys().copied()) {
            let is_reset = network.cut_between(network.pipes[&id].edge, Cut::Reset);
            network.pipe(id).is_reset |= is_reset;
            network.pipe(id).wake();
        }
        network.stalled.drain(..).for_each(Waker::wake);
    });
}

/// Limits the connections between a machine and other nodes, in bytes per second; 0 lifts that.
pub fn set_rate(machine: usize, rate: u64) {
    NETWORK.with_borrow_mut(|network| match rate {
        0 => network.rates.remove(&machine),
        _ => network.rates.insert(machine, rate),
    });
}

pub fn set_client_round_trip(round_trip: Duration) {
    NETWORK.with_borrow_mut(|network| network.client_round_trip = round_trip);
}

/// Sets the round trip between any two nodes.
pub fn set_round_trip(round_trip: Duration) {
    NETWORK.with_borrow_mut(|network| network.round_trip = round_trip);
}

pub fn set_region(machine: usize, region: usize) {
    NETWORK.with_borrow_mut(|network| network.regions.insert(machine, region));
}

/// Sets the round trip between regions, and perhaps limits each such connection's bytes per second.
pub fn set_wan(round_trip: Duration, rate: Option<u64>) {
    NETWORK.with_borrow_mut(|network| network.wan = (round_trip, rate));
}

/// Closes the sockets of a process that has ended, as the kernel would.
pub fn close_all(process: ProcessId) {
    NETWORK.with_borrow_mut(|network| {
        network.listeners.retain(|_, backlog| backlog.process != process);
        for id in Vec::from_iter(network.pipes.keys().copied()) {
            if network.pipes.get(&id).is_some_and(|pipe| pipe.writer == Some(process)) {
                network.close_writer(id);
            }
            if network.pipes.get(&id).is_some_and(|pipe| pipe.reader == Some(process)) {
                network.close_reader(id);
            }
        }
    });
}

/// A listening socket.
#[derive(Debug)]
pub struct SimulatedListener(pub SocketAddr);

impl SimulatedListener {
    pub fn bind(address: SocketAddr) -> io::Result<SimulatedListener> {
        let process = simulator::current_process();
        NETWORK.with_borrow_mut(|network| {
            if address.is_ipv6() {
                return Err(rustix::io::Errno::AFNOSUPPORT.into());
            }
            if network.listeners.contains_key(&address.port()) {
                return Err(ErrorKind::AddrInUse.into());
            }
            let backlog = Backlog { process, connections: VecDeque::new(), acceptor: None };
            network.listeners.insert(address.port(), backlog);
            Ok(SimulatedListener(address))
        })
    }

    pub fn poll_accept(&self, context: &Context<'_>) -> Poll<(SimulatedSocket, SocketAddr)> {
        NETWORK.with_borrow_mut(|network| {
            let backlog = network.listeners.get_mut(&self.0.port()).expect("it listens");
            let Some(id) = backlog.connections.pop_front() else {
                backlog.acceptor = Some(context.waker().clone());
                return Poll::Pending;
            };
            let remote = (Ipv4Addr::LOCALHOST, (id / 2) as u16 | 0x8000).into();
            Poll::Ready((SimulatedSocket::writing_to(id), remote))
        })
    }
}

impl Drop for SimulatedListener {
    fn drop(&mut self) {
        NETWORK.with_borrow_mut(|network| network.close_listener(self.0.port()));
    }
}

/// One end of a connection, or half of one.
#[derive(Debug)]
pub struct SimulatedSocket {
    outgoing: u64,
    is_reader: bool,
    is_writer: bool,
}

impl SimulatedSocket {
    fn writing_to(outgoing: u64) -> SimulatedSocket {
        SimulatedSocket { outgoing, is_reader: true, is_writer: true }
    }

    pub async fn connect(address: SocketAddr) -> io::Result<SimulatedSocket> {
        let edge = (simulator::machine().id, usize::from(address.port()) / PORTS_PER_MACHINE);
        let round_trip = NETWORK.with_borrow(|network| 2 * network.latency(edge));
        simulator::sleep_until(Instant::now() + round_trip).await;
        poll_fn(|context| {
            NETWORK.with_borrow_mut(|network| match network.cut_between(edge, Cut::Stall) {
                true => wait(&mut network.stalled, context),
                false => Poll::Ready(network.open(edge, address.port()).map(Self::writing_to)),
            })
        })
        .await
    }

    /// Its reading half and its writing half.
    pub fn split(mut self) -> (SimulatedSocket, SimulatedSocket) {
        self.is_writer = false;
        let writer = SimulatedSocket { outgoing: self.outgoing, is_reader: false, is_writer: true };
        (self, writer)
    }

    /// Reads what has arrived. Unless it `consumes` that, it only peeks at the first segment.
    pub(crate) fn poll_read(
        &self,
        context: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
        consumes: bool,
    ) -> Poll<io::Result<()>> {
        NETWORK.with_borrow_mut(|network| {
            let id = self.outgoing ^ 1;
            let is_stalled = network.cuts.contains_key(&network.pipes[&id].edge);
            let rate = network.rate(network.pipes[&id].edge);
            let (pipe, start) = (network.pipe(id), buffer.filled().len());
            if pipe.is_reset {
                return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
            }
            while let Some((due, bytes)) = pipe.segments.front_mut().filter(|_| !is_stalled) {
                let due = pipe.next_read.max(*due);
                if due > Instant::now() {
                    simulator::wake_at(due);
                    break;
                }
                let burst = rate.map_or(usize::MAX, |rate| rate.div_ceil(BURSTS_PER_S) as usize);
                let count = bytes.len().min(buffer.remaining()).min(burst);
                buffer.put_slice(&bytes[..count]);
                if count == 0 || !consumes {
                    return Poll::Ready(Ok(()));
                }
                if let Some(rate) = rate {
                    pipe.next_read =
                        Instant::now() + Duration::from_secs(count as u64) / rate as u32;
                }
                bytes.advance(count);
                if bytes.is_empty() {
                    pipe.segments.pop_front();
                }
                pipe.size -= count;
                if pipe.size + count >= WINDOW_SIZE {
                    pipe.wake();
                }
            }
            match buffer.filled().len() > start {
                true => Poll::Ready(Ok(())),
                false => wait(&mut pipe.waiting, context),
            }
        })
    }

    pub fn poll_writable(&self, context: &Context<'_>) -> Poll<()> {
        NETWORK.with_borrow_mut(|network| {
            match network.is_broken(self.outgoing) || network.pipe(self.outgoing).size < WINDOW_SIZE
            {
                true => Poll::Ready(()),
                false => wait(&mut network.pipe(self.outgoing).waiting, context),
            }
        })
    }

    pub fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        NETWORK.with_borrow_mut(|network| {
            let id = self.outgoing;
            if network.is_broken(id) || network.pipe(id).writer.is_none() {
                return Err(ErrorKind::BrokenPipe.into());
            }
            let (room, mut bytes) = (WINDOW_SIZE - network.pipe(id).size, Vec::new());
            for part in parts {
                bytes.extend_from_slice(&part[..part.len().min(room - bytes.len())]);
            }
            let (count, mut bytes) = (bytes.len(), Bytes::from(bytes));
            if count == 0 {
                return if room == 0 { Err(ErrorKind::WouldBlock.into()) } else { Ok(0) };
            }
            // The bytes between nodes may be encrypted, with keys that are really random.
            let (from, to) = network.pipe(id).edge;
            simulator::record((id, count, (from == CLIENTS || to == CLIENTS).then_some(&bytes)));
            if count > 1 && fastrand::u32(..SPLIT_ODDS) == 0 {
                network.send(id, bytes.split_to(fastrand::usize(1..count)));
            }
            network.send(id, bytes);
            Ok(count)
        })
    }

    /// Closes the outgoing direction.
    pub fn shutdown(&self) -> io::Result<()> {
        NETWORK.with_borrow_mut(|network| network.close_writer(self.outgoing));
        Ok(())
    }
}

/// The calls of a thread.
impl SimulatedSocket {
    pub fn connect_within(address: SocketAddr, limit: Duration) -> io::Result<SimulatedSocket> {
        block_on(timeout(limit, SimulatedSocket::connect(address)))?
    }

    pub fn read_within(&self, out: &mut [u8], limit: Duration) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(out);
        block_on(timeout(limit, poll_fn(|context| self.poll_read(context, &mut buffer, true))))??;
        Ok(buffer.filled().len())
    }

    pub fn write_all_within(&self, mut bytes: &[u8], limit: Duration) -> io::Result<()> {
        while !bytes.is_empty() {
            block_on(timeout(limit, poll_fn(|context| self.poll_writable(context))))?;
            bytes.advance(self.try_write(&[IoSlice::new(bytes)])?);
        }
        Ok(())
    }
}

impl Drop for SimulatedSocket {
    fn drop(&mut self) {
        NETWORK.with_borrow_mut(|network| {
            if self.is_writer {
                network.close_writer(self.outgoing);
            }
            if self.is_reader {
                network.close_reader(self.outgoing ^ 1);
            }
        });
    }
}
