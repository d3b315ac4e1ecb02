//! Simulates a replication stream and its receiver. Links break at any point, acknowledgements are
//! lost, and the receiver restarts or loses its disk. In the end it must have every change, or have
//! been notified of a gap.

use std::collections::BTreeSet;

use proptest::prelude::*;

use crate::frame::MessageBatch;
use crate::stream_receiver::StreamReceiver;
use kvorum_base::id::VnodeId;

use super::*;

const RUN: u64 = 7;

fn rep(number: u64) -> BytesMut {
    let mut frame = BytesMut::new();
    Message::Rep { vnode: VnodeId(1), record: &number.to_le_bytes() }.encode(&mut frame);
    frame
}

fn status(number: u64) -> BytesMut {
    let mut frame = BytesMut::new();
    Message::Status { body: &number.to_le_bytes() }.encode(&mut frame);
    frame
}

/// Like `rep`, padded with `more` bytes.
fn long_rep(number: u64, more: usize) -> BytesMut {
    let record = [&number.to_le_bytes()[..], &vec![0; more]].concat();
    let mut frame = BytesMut::new();
    Message::Rep { vnode: VnodeId(1), record: &record }.encode(&mut frame);
    frame
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.first_chunk().expect("eight bytes"))
}

/// The stream, the receiver's disk and process, and the network between them.
struct StreamSim {
    stream: ReplicationStream,
    linked: bool,
    /// Bytes in flight to the receiver, and sequence numbers in flight back.
    wire: Vec<u8>,
    acks: Vec<u64>,
    gap_repairs: Vec<u64>,
    /// The receiver's WAL and in-memory state.
    log: BTreeSet<u64>,
    incoming: StreamReceiver,
    /// The position of a gap that the receiver has not repaired yet.
    gap: Option<u64>,
    /// Whether the receiver was sent everything on this link.
    is_caught_up: bool,
    stream_seq: u64,
    lossy: bool,
    /// Status messages sent and received. Each must arrive at most once, and only on the link it
    /// was sent on.
    statuses_sent: u64,
    statuses_before_link: u64,
    /// The last change before this link.
    waited_from: u64,
    statuses_received: BTreeSet<u64>,
    gaps: usize,
    now: MonotonicMs,
    mark: Option<HoldMark>,
}

impl StreamSim {
    fn new(limits: BacklogLimits) -> StreamSim {
        StreamSim {
            stream: ReplicationStream::new(limits),
            linked: false,
            wire: Vec::new(),
            acks: Vec::new(),
            gap_repairs: Vec::new(),
            log: BTreeSet::new(),
            incoming: StreamReceiver::default(),
            gap: None,
            is_caught_up: false,
            stream_seq: 0,
            lossy: false,
            statuses_sent: 0,
            statuses_before_link: 0,
            waited_from: 0,
            statuses_received: BTreeSet::new(),
            gaps: 0,
            now: MonotonicMs(1),
            mark: None,
        }
    }

    fn append(&mut self, changes: u64) {
        let mut run = BytesMut::new();
        let first = self.stream.appended() + 1;
        for change in first..first + changes {
            run.extend_from_slice(&rep(change));
            self.statuses_sent += 1;
            run.extend_from_slice(&status(self.statuses_sent));
        }
        self.append_run(&run, changes);
    }

    /// One change that may need a chunk of its own.
    fn append_long(&mut self, more: usize) {
        let run = long_rep(self.stream.appended() + 1, more);
        self.append_run(&run, 1);
    }

    fn append_run(&mut self, run: &[u8], changes: u64) {
        self.stream.check_window();
        let before = self.stream.appended();
        let upto = if self.stream.is_live() {
            self.stream.append_buffer(run.len()).extend_from_slice(run);
            self.stream.commit_appended(changes)
        } else {
            self.stream.append_by_kind(run, self.linked)
        };
        assert_eq!(upto, before + changes);
    }

    fn link_up(&mut self) -> ResumeInfo {
        assert!(!std::mem::replace(&mut self.linked, true));
        let (run, held) = self.incoming.resume_position();
        let held = (run == RUN).then_some(held);
        let info = self.stream.resume(held, self.lossy);
        self.gaps += usize::from(info.gap);
        self.lossy = false;
        self.incoming.on_link_up(RUN);
        self.is_caught_up = false;
        self.stream_seq = 0;
        self.statuses_before_link = self.statuses_sent;
        self.waited_from = self.stream.appended();
        info
    }

    /// The receiver's process ends.
    fn restart_receiver(&mut self) {
        (self.incoming, self.gap) = (StreamReceiver::default(), None);
    }

    fn cut(&mut self) {
        if std::mem::replace(&mut self.linked, false) {
            self.wire.clear();
            self.acks.clear();
            self.gap_repairs.clear();
            self.stream.on_link_down();
        }
    }

    /// The writer sends once.
    fn send(&mut self, allowance: usize) {
        if self.linked {
            let mut taken = SendBuffers::new();
            self.stream.take(allowance, &mut taken);
            taken.iter().for_each(|bytes| self.wire.extend_from_slice(bytes));
        }
    }

    /// The receiver reads what has arrived.
    fn receive(&mut self) {
        let wire = std::mem::take(&mut self.wire);
        let mut batch = MessageBatch::from_frames(&wire, self.stream_seq);
        let mut answer = false;
        while let Some(message) = batch.next() {
            match message {
                Message::Rep { record, .. } => {
                    assert_eq!(number(record), batch.stream_seq(), "both ends count alike");
                    self.log.insert(number(record));
                    answer = true;
                }
                Message::Status { body } => {
                    assert!(number(body) > self.statuses_before_link, "sent on an earlier link");
                    assert!(self.statuses_received.insert(number(body)), "received twice");
                }
                Message::Resume { after, gap } => {
                    if self.incoming.on_resume(after, gap) {
                        self.gap = Some(after);
                    }
                    self.is_caught_up = false;
                }
                Message::FallenBehind => self.is_caught_up = false,
                Message::CaughtUp { upto } => {
                    assert_eq!(upto, batch.stream_seq());
                    self.is_caught_up = true;
                    answer = true;
                }
                other => panic!("unexpected message {other:?}"),
            }
        }
        self.stream_seq = batch.stream_seq();
        if answer {
            self.incoming.on_logged(self.stream_seq);
            self.acks.push(self.stream_seq);
        }
    }

    /// Delivers the receiver's acknowledgements. A change appended since this link came up may be
    /// reported as stored only if it really is.
    fn deliver_acks(&mut self) {
        for upto in std::mem::take(&mut self.acks) {
            let acked = self.stream.acked().max(self.waited_from);
            let skipped = self.stream.acknowledge(upto);
            let held = acked.max(skipped) + 1..=upto;
            let missing: Vec<u64> = held.filter(|change| !self.log.contains(change)).collect();
            assert!(missing.is_empty(), "acknowledged but not stored: {missing:?}");
        }
        for after in std::mem::take(&mut self.gap_repairs) {
            self.stream.on_gap_repaired(after);
        }
    }

    /// Runs anti-entropy if the receiver was notified of a gap.
    fn exchange(&mut self) {
        if self.linked
            && self.is_caught_up
            && let Some(after) = self.gap.take()
        {
            self.log.extend(1..=self.stream.appended());
            self.gap_repairs.push(after);
        }
    }

    fn drain(&mut self) {
        self.stream.release(self.stream.hold_mark());
        for _ in 0..10_000 {
            self.send(usize::MAX);
            self.receive();
            self.deliver_acks();
            self.exchange();
            self.deliver_acks();
            if self.stream.is_caught_up() && self.stream.lag(self.now).changes == 0 {
                return;
            }
        }
        panic!("the stream never drains: {:?}", self.stream.lag(self.now));
    }

    fn assert_complete(&self) {
        let missing: Vec<u64> =
            (1..=self.stream.appended()).filter(|change| !self.log.contains(change)).collect();
        assert!(missing.is_empty(), "lost: {missing:?}");
        assert!(!self.stream.has_gap());
        let lag = self.stream.lag(self.now);
        assert_eq!((lag.changes, lag.bytes), (0, 0));
    }

    /// The first link of a process always begins with a gap.
    fn establish_first_link(&mut self) {
        assert!(self.link_up().gap);
        self.drain();
        self.assert_complete();
        self.gaps = 0;
    }
}

fn new_sim() -> StreamSim {
    StreamSim::new(BacklogLimits::default())
}

#[test]
fn broken_link_resumes_at_last_ack() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.append(10);
    sim.send(usize::MAX);
    sim.receive();
    sim.deliver_acks();
    sim.append(5);
    sim.send(usize::MAX);
    // Sent, and lost on the way.
    sim.cut();
    sim.append(3);
    let info = sim.link_up();
    assert_eq!((info.after, info.gap, info.changes), (10, false, 8));
    assert!(!sim.stream.is_caught_up());
    // New changes queue behind the backlog; other frames do not.
    sim.append(2);
    sim.drain();
    sim.assert_complete();
    assert_eq!(sim.gaps, 0);
}

#[test]
fn change_alone_in_its_chunk_is_resent() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.cut();
    sim.append(3);
    // The change does not fit after these, so it starts a chunk, and the link comes up before the
    // next chunk does.
    sim.append_long(CHUNK_SIZE);
    assert_eq!(sim.link_up().changes, 4);
    sim.drain();
    sim.assert_complete();
}

#[test]
fn received_change_at_chunk_start_is_not_resent() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.cut();
    sim.append(3);
    sim.append_long(CHUNK_SIZE);
    sim.append(1);
    sim.link_up();
    // The allowance admits one change at a time.
    (0..4).for_each(|_| sim.send(1));
    sim.receive();
    sim.cut();
    let info = sim.link_up();
    assert_eq!((info.after, info.changes), (4, 1));
    sim.drain();
    sim.assert_complete();
}

#[test]
fn lost_ack_causes_no_resend_if_receiver_kept_position() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.append(10);
    sim.send(usize::MAX);
    sim.receive();
    sim.cut();
    assert_eq!(sim.link_up().changes, 0);
    assert!(sim.stream.is_caught_up());
    sim.cut();
    // A killed receiver has the changes in its WAL but has lost its position; its acknowledgements
    // count.
    sim.restart_receiver();
    assert_eq!(sim.link_up().after, 10);
    sim.drain();
    sim.assert_complete();
    assert_eq!(sim.gaps, 0);
}

#[test]
fn restarted_receiver_gets_unacked_changes() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.append(4);
    sim.drain();
    sim.append(6);
    sim.send(usize::MAX);
    sim.receive();
    sim.cut();
    sim.restart_receiver();
    let info = sim.link_up();
    assert_eq!((info.after, info.changes, info.gap), (4, 6, false));
    sim.drain();
    sim.assert_complete();
}

#[test]
fn backlog_over_size_limit_becomes_gap() {
    let mut sim = StreamSim::new(BacklogLimits { bytes_max: 1000, ..BacklogLimits::default() });
    sim.establish_first_link();
    sim.cut();
    for _ in 0..100 {
        sim.append(1);
    }
    assert!(sim.stream.has_gap());
    assert_eq!(sim.stream.backlogs_dropped(), 1, "and nothing is kept after it");
    let lag = sim.stream.lag(sim.now);
    assert_eq!((lag.bytes, lag.changes), (0, 100));
    assert!(sim.link_up().gap);
    sim.drain();
    sim.assert_complete();
}

#[test]
fn backlog_over_age_limit_becomes_gap() {
    let mut sim = StreamSim::new(BacklogLimits { age_ms_max: 1000, ..BacklogLimits::default() });
    sim.establish_first_link();
    sim.cut();
    sim.append(1);
    for ms in [10, 900, 1005] {
        sim.stream.tick(MonotonicMs(ms));
        assert!(!sim.stream.has_gap(), "at {ms}");
    }
    assert_eq!(sim.stream.lag(MonotonicMs(1005)).ms, 995);
    sim.stream.tick(MonotonicMs(1011));
    assert!(sim.stream.has_gap());
    assert!(sim.link_up().gap);
    sim.drain();
    sim.assert_complete();
}

#[test]
fn overflow_during_resend_reports_gap_on_same_link() {
    let mut sim = StreamSim::new(BacklogLimits { bytes_max: 1200, ..BacklogLimits::default() });
    sim.establish_first_link();
    sim.cut();
    sim.append(50);
    assert!(!sim.link_up().gap);
    sim.send(100);
    for _ in 0..50 {
        sim.append(1);
    }
    assert!(sim.stream.has_gap());
    sim.drain();
    sim.assert_complete();
}

#[test]
fn gap_survives_links_and_restarts_until_repaired() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.stream.force_gap();
    sim.cut();
    for _ in 0..3 {
        sim.append(1);
        assert!(sim.link_up().gap);
        // Everything is sent, but the exchange does not complete.
        sim.send(usize::MAX);
        sim.receive();
        sim.deliver_acks();
        sim.cut();
        sim.restart_receiver();
    }
    assert!(sim.link_up().gap);
    sim.send(usize::MAX);
    sim.receive();
    // A response to an earlier `Resume` does not close the gap.
    assert!(!sim.stream.on_gap_repaired(0));
    sim.drain();
    sim.assert_complete();
    sim.cut();
    assert!(!sim.link_up().gap);
}

#[test]
fn receiver_that_lost_its_disk_gets_gap() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.append(9);
    sim.drain();
    sim.cut();
    sim.lossy = true;
    sim.restart_receiver();
    sim.log.clear();
    assert!(sim.link_up().gap);
    sim.drain();
    sim.assert_complete();
}

#[test]
fn position_beyond_stream_end_causes_gap() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.append(3);
    sim.drain();
    sim.cut();
    assert!(sim.stream.resume(Some(4), false).gap);
}

#[test]
fn windowed_stream_falls_behind_and_drops_what_its_link_cannot_deliver() {
    let mut sim = new_sim();
    sim.stream.set_windowed(true, sim.now);
    sim.establish_first_link();
    for _ in 0..300 {
        sim.append_long(20_000);
        sim.send(usize::MAX);
    }
    assert!(!sim.stream.is_live() && !sim.stream.has_gap());
    assert!(sim.wire.len() < 600_000, "{} bytes are in flight", sim.wire.len());
    (0..4).for_each(|_| sim.take_step(SimAction::Wait(500)));
    assert!(sim.stream.has_gap() && sim.stream.staleness_ms(sim.now) >= 1_500);
    sim.drain();
    sim.assert_complete();
}

#[test]
fn resend_is_limited_by_window() {
    let mut sim = new_sim();
    sim.establish_first_link();
    sim.cut();
    let record = vec![0; 10_000];
    let mut frames = BytesMut::new();
    Message::Rep { vnode: VnodeId(1), record: &record }.encode(&mut frames);
    for _ in 0..200 {
        sim.stream.append_by_kind(&frames, false);
    }
    sim.link_up();
    let mut taken = SendBuffers::new();
    let mut sent = 0;
    for _ in 0..100 {
        sim.stream.take(usize::MAX, &mut taken);
        sent += taken.iter().map(Bytes::len).sum::<usize>();
    }
    assert!(sent <= RESUME_WINDOW_BYTES + frames.len() + 100, "{sent}");
    assert!(sent > RESUME_WINDOW_BYTES - CHUNK_SIZE);
    // A partial acknowledgement opens the window by as much, even within one piece.
    sim.stream.acknowledge(10);
    sim.stream.take(usize::MAX, &mut taken);
    assert!(!taken.is_empty());
    let through = (0..1000).any(|_| {
        sim.stream.acknowledge(sim.stream.acked() + 5);
        sim.stream.take(usize::MAX, &mut taken);
        sim.stream.is_live()
    });
    assert!(through);
}

#[test]
fn change_dropped_before_another_is_not_reported_as_stored() {
    let mut sim = StreamSim::new(BacklogLimits { bytes_max: 500, age_ms_max: 1_000 });
    sim.link_up();
    sim.stream.hold();
    sim.append_long(1_000);
    sim.send(usize::MAX);
    sim.append_long(1_000);
    assert_eq!(sim.stream.backlogs_dropped(), 2);
    assert_eq!(sim.stream.acknowledge(1), 1);
    assert_eq!(sim.stream.acknowledge(2), 2);
}

#[test]
fn held_changes_are_sent_once_released_although_the_stream_is_held_again() {
    let mut sim = new_sim();
    sim.establish_first_link();
    let (before, received) = (sim.stream.appended(), |sim: &mut StreamSim| {
        (0..3).for_each(|_| sim.send(usize::MAX));
        sim.receive();
        sim.stream_seq
    });
    sim.append(2);
    sim.stream.hold();
    sim.append(3);
    let mark = sim.stream.hold_mark();
    sim.stream.hold();
    sim.append(4);
    assert_eq!(received(&mut sim), before + 2);
    assert!(!sim.stream.waits_for_allowance());
    sim.stream.release(mark);
    assert_eq!(received(&mut sim), before + 5);
    sim.cut();
    sim.link_up();
    assert_eq!(received(&mut sim), before + 5);
    sim.stream.release(sim.stream.hold_mark());
    assert_eq!(received(&mut sim), before + 9);
    assert!(sim.stream.is_live());
}

#[test]
fn live_stream_is_zero_copy_and_allocates_per_chunk() {
    let mut stream = ReplicationStream::live(BacklogLimits::default());
    let frame = rep(1);
    let mut taken = SendBuffers::new();
    let mut chunks = BTreeSet::new();
    let mut bytes = 0;
    for change in 1..=20_000u64 {
        let buffer = stream.append_buffer(frame.len());
        buffer.extend_from_slice(&frame);
        let at = buffer.as_ptr() as usize + buffer.len() - frame.len();
        stream.commit_appended(1);
        if change % 7 == 0 {
            stream.take(usize::MAX, &mut taken);
            let end = taken.last().expect("seven changes");
            assert_eq!(end.as_ptr() as usize + end.len() - frame.len(), at, "sent from its place");
        }
        if change % 21 == 0 {
            stream.acknowledge(change - 14);
        }
        chunks.insert(at / CHUNK_SIZE);
        bytes += frame.len();
    }
    // The allocator may reuse addresses, so this is only an upper bound.
    assert!(chunks.len() <= 2 * (bytes / CHUNK_SIZE + 1));
    assert!(stream.lag(MonotonicMs(0)).bytes < CHUNK_SIZE);
}

#[test]
fn backlog_of_slow_peer_stays_within_limit() {
    let mut stream = ReplicationStream::live(BacklogLimits { bytes_max: 10_000, age_ms_max: 1 });
    let mut taken = SendBuffers::new();
    for _ in 0..5_000 {
        stream.append_buffer(64).extend_from_slice(&rep(0));
        stream.commit_appended(1);
        stream.take(usize::MAX, &mut taken);
        assert!(stream.lag(MonotonicMs(0)).bytes <= 10_000);
        assert!(stream.queued_bytes() < 100, "all but the last is sent");
    }
    // Nothing is lost while the link stays up; after it breaks, the gap is reported.
    assert!(!stream.has_gap());
    stream.on_link_down();
    assert!(stream.resume(Some(100), false).gap);
}

#[derive(Clone, Copy, Debug)]
enum SimAction {
    Append(u64),
    AppendLong(usize),
    Send(usize),
    Receive,
    Answer,
    Exchange,
    Cut,
    LinkUp,
    RestartReceiver,
    LoseDisk,
    ForceGap,
    Wait(u64),
    Hold,
    Mark,
    Release,
}

fn step() -> impl Strategy<Value = SimAction> {
    prop_oneof![
        8 => (1u64..40).prop_map(SimAction::Append),
        2 => (CHUNK_SIZE / 2..CHUNK_SIZE).prop_map(SimAction::AppendLong),
        6 => prop_oneof![Just(usize::MAX), 0usize..300].prop_map(SimAction::Send),
        6 => Just(SimAction::Receive),
        5 => Just(SimAction::Answer),
        3 => Just(SimAction::Exchange),
        4 => Just(SimAction::Cut),
        6 => Just(SimAction::LinkUp),
        1 => Just(SimAction::RestartReceiver),
        1 => Just(SimAction::LoseDisk),
        1 => Just(SimAction::ForceGap),
        2 => (1u64..200).prop_map(SimAction::Wait),
        1 => Just(SimAction::Hold),
        2 => Just(SimAction::Mark),
        2 => Just(SimAction::Release),
    ]
}

impl StreamSim {
    fn take_step(&mut self, step: SimAction) {
        match step {
            SimAction::Append(changes) => self.append(changes),
            SimAction::AppendLong(more) => self.append_long(more),
            SimAction::Send(allowance) => self.send(allowance),
            SimAction::Receive => self.receive(),
            SimAction::Answer => self.deliver_acks(),
            SimAction::Exchange => self.exchange(),
            SimAction::Cut => self.cut(),
            SimAction::LinkUp if !self.linked => _ = self.link_up(),
            SimAction::LinkUp => {}
            SimAction::RestartReceiver => {
                self.cut();
                self.restart_receiver();
            }
            SimAction::LoseDisk => {
                self.cut();
                self.log.clear();
                self.lossy = true;
                self.restart_receiver();
            }
            // A change that the sender made but never appended. Only an exchange can bring it, so
            // here it is just a gap.
            SimAction::ForceGap => {
                self.stream.force_gap();
                self.cut();
            }
            SimAction::Hold => self.stream.hold(),
            SimAction::Mark => self.mark = Some(self.stream.hold_mark()),
            SimAction::Release => {
                self.mark.take().into_iter().for_each(|it| self.stream.release(it))
            }
            SimAction::Wait(ms) => {
                self.now = MonotonicMs(self.now.0 + ms);
                self.stream.tick(self.now);
            }
        }
    }
}

proptest! {
    #[test]
    fn no_change_is_lost_unnoticed_under_random_faults(
        steps in proptest::collection::vec(step(), 0..150),
        bytes_max in prop_oneof![Just(64usize << 20), 500usize..5_000],
        age_ms_max in prop_oneof![Just(1_000_000u64), 100u64..1_000],
    ) {
        let mut sim = StreamSim::new(BacklogLimits { bytes_max, age_ms_max });
        for step in steps {
            sim.take_step(step);
        }
        sim.cut();
        sim.link_up();
        sim.drain();
        sim.assert_complete();
    }

    #[test]
    fn windowed_stream_loses_no_change_unnoticed(
        steps in proptest::collection::vec(step(), 0..150),
    ) {
        let mut sim = new_sim();
        sim.stream.set_windowed(true, sim.now);
        for step in steps {
            let repeats = if matches!(step, SimAction::AppendLong(_)) { 6 } else { 1 };
            (0..repeats).for_each(|_| sim.take_step(step));
        }
        sim.take_step(SimAction::LinkUp);
        sim.drain();
        sim.assert_complete();
    }

    #[test]
    fn link_loss_and_restarts_alone_cause_no_gap(
        steps in proptest::collection::vec(step(), 0..150),
    ) {
        let mut sim = new_sim();
        sim.establish_first_link();
        for step in steps {
            if !matches!(step, SimAction::LoseDisk | SimAction::ForceGap) {
                sim.take_step(step);
            }
        }
        sim.cut();
        sim.link_up();
        sim.drain();
        sim.assert_complete();
        prop_assert_eq!(sim.gaps, 0);
    }
}

/// What the writer gets next: the message kinds, with the bytes of parts and whole records.
fn taken(stream: &mut ReplicationStream) -> Vec<(&'static str, Vec<u8>)> {
    let mut taken = SendBuffers::new();
    stream.take(usize::MAX, &mut taken);
    let mut messages = Vec::new();
    for bytes in &taken {
        messages.extend(MessageBatch::from_frames(bytes, 0).map(|message| match message {
            Message::Rep { record, .. } => ("whole", record.to_vec()),
            Message::RepDeferred { size, .. } => ("later", size.to_le_bytes().to_vec()),
            Message::RepPart { bytes } => ("part", bytes.to_vec()),
            Message::Resume { .. } | Message::CaughtUp { .. } => ("link", Vec::new()),
            other => panic!("unexpected message {other:?}"),
        }));
    }
    messages
}

#[test]
fn large_change_is_sent_in_parts_and_resent_whole() {
    let mut stream = ReplicationStream::live(BacklogLimits::default());
    stream.enable_parts();
    // Just the tag of a full-state record, followed by filler.
    let record = [&[2][..], &vec![7; 2 * CHUNK_SIZE]].concat();
    let mut long = BytesMut::new();
    Message::Rep { vnode: VnodeId(1), record: &record }.encode(&mut long);
    let run = [&rep(1)[..], &long[..], &rep(3)[..]].concat();
    assert_eq!(stream.append_owned(BytesMut::from(&run[..])), 3);
    let small = |number: u64| ("whole", number.to_le_bytes().to_vec());
    let size = (record.len() as u32).to_le_bytes().to_vec();
    let (first, rest) = record.split_at(CHUNK_SIZE);
    let (second, last) = rest.split_at(CHUNK_SIZE);
    let part = |bytes: &[u8]| ("part", bytes.to_vec());
    assert_eq!(taken(&mut stream), [small(1), ("later", size), small(3), part(first)]);
    stream.append_by_kind(&rep(4), true);
    assert_eq!(taken(&mut stream), [small(4), part(second)]);
    assert_eq!(taken(&mut stream), [part(last)]);
    assert_eq!(taken(&mut stream), []);
    // The receiver has all but the large change, and the link breaks.
    stream.acknowledge(1);
    stream.on_link_down();
    assert_eq!(stream.resume(Some(1), false).changes, 3);
    let mut again = Vec::new();
    while !stream.is_live() {
        again.extend(taken(&mut stream));
    }
    again.retain(|(kind, _)| *kind != "link");
    assert_eq!(again, [("whole", record), small(3), small(4)]);
}

#[test]
fn unsent_parts_count_as_unacknowledged_beyond_the_backlog() {
    let mut stream =
        ReplicationStream::live(BacklogLimits { bytes_max: CHUNK_SIZE, age_ms_max: 1 });
    stream.enable_parts();
    let record = [&[2][..], &vec![7; 4 * CHUNK_SIZE]].concat();
    for _ in 0..10 {
        let mut long = BytesMut::new();
        Message::Rep { vnode: VnodeId(1), record: &record }.encode(&mut long);
        stream.append_owned(long);
        taken(&mut stream);
    }
    assert!(stream.unacked_bytes() > 7 * record.len());
    stream.on_link_down();
    assert!(stream.unacked_bytes() < 2 * record.len());
}
