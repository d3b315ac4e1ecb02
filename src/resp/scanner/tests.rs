//! Tests of the request scanner against replies copied from redis-server, a reference parser (the
//! oracle), and malformed input.

use proptest::prelude::*;
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;

use super::*;

type Request = Vec<Vec<u8>>;

/// A minimal connection that drives a scanner as a session does.
struct Connection {
    scanner: RequestScanner,
    limits: RequestLimits,
    buffer: Vec<u8>,
    requests: Vec<Request>,
}

impl Connection {
    fn new(limits: RequestLimits) -> Connection {
        Connection {
            scanner: RequestScanner::new(),
            limits,
            buffer: Vec::new(),
            requests: Vec::new(),
        }
    }

    fn receive(&mut self, piece: &[u8]) -> Result<(), ProtocolError> {
        self.buffer.extend_from_slice(piece);
        while let Some(consumed) = self.scanner.scan(&self.buffer, &self.limits)? {
            let arguments = self.scanner.arguments().slices(&self.buffer);
            if !arguments.is_empty() {
                self.requests.push(arguments.iter().map(|argument| argument.to_vec()).collect());
            }
            drop(arguments);
            assert!(consumed > 0 && consumed <= self.buffer.len());
            self.buffer.drain(..consumed);
        }
        Ok(())
    }
}

/// Parses `bytes` both at once and byte by byte, and asserts that the results agree.
fn scan_all(bytes: &[u8], limits: RequestLimits) -> Result<Vec<Request>, ProtocolError> {
    let mut whole = Connection::new(limits);
    let answer = whole.receive(bytes);
    let mut cut = Connection::new(limits);
    let cut_answer = bytes.chunks(1).try_for_each(|piece| cut.receive(piece));
    assert_eq!(answer, cut_answer);
    assert_eq!(whole.requests, cut.requests);
    answer.map(|()| whole.requests)
}

fn requests(bytes: &[u8]) -> Vec<Request> {
    scan_all(bytes, RequestLimits::default()).unwrap()
}

fn error(bytes: &[u8]) -> String {
    scan_all(bytes, RequestLimits::default()).unwrap_err().to_string()
}

fn words(text: &str) -> Request {
    text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

fn encode(request: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", request.len()).into_bytes();
    for argument in request {
        bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

#[test]
fn multibulk_and_inline_requests_parse_from_one_read() {
    let stream = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$0\r\n\r\nGET k\r\n  \r\n\n*0\r\n*-1\r\n*-5\r\nPING\n*1\r\n$4\r\nPI\r\n\r\n";
    assert_eq!(
        requests(stream),
        vec![
            vec![b"SET".to_vec(), b"k".to_vec(), vec![]],
            words("GET k"),
            words("PING"),
            vec![b"PI\r\n".to_vec()],
        ]
    );
}

#[test]
fn a_blank_request_is_complete_and_empty() {
    for blank in ["\r\n", "\n", " \t\r\n", "*0\r\n", "*-1\r\n", "*-9223372036854775808\r\n"] {
        let mut scanner = RequestScanner::new();
        let answer = scanner.scan(blank.as_bytes(), &RequestLimits::default());
        assert_eq!(answer, Ok(Some(blank.len())), "{blank:?}");
        assert!(scanner.arguments().is_empty());
    }
}

#[test]
fn ranges_point_into_the_source() {
    let mut scanner = RequestScanner::new();
    let buffer = b"*2\r\n$4\r\nECHO\r\n$2\r\nhi\r\nrest";
    assert_eq!(scanner.scan(buffer, &RequestLimits::default()), Ok(Some(22)));
    assert_eq!(scanner.arguments().ranges().collect::<Vec<_>>(), vec![8..12, 18..20]);
    let buffer = b"ECHO \"hi\"\r\n";
    assert_eq!(scanner.scan(buffer, &RequestLimits::default()), Ok(Some(11)));
    assert_eq!(scanner.arguments().ranges().collect::<Vec<_>>(), vec![0..4, 4..6]);
    assert_eq!(scanner.arguments().source(buffer), b"ECHOhi");
}

/// Each expected error was copied from a redis-server that received the bytes on its left.
#[test]
fn error_texts_match_redis() {
    let count = "ERR Protocol error: invalid multibulk length";
    let length = "ERR Protocol error: invalid bulk length";
    let quotes = "ERR Protocol error: unbalanced quotes in request";
    for (bytes, answer) in [
        ("*1\r\nPING\r\n", "ERR Protocol error: expected '$', got 'P'"),
        ("*1\r\n*1\r\n$1\r\nx\r\n", "ERR Protocol error: expected '$', got '*'"),
        ("*01\r\n", count),
        ("*+1\r\n", count),
        ("*\r\n", count),
        ("*-\r\n", count),
        ("*-0\r\n", count),
        ("* 1\r\n", count),
        ("*1 \r\n", count),
        ("*2147483648\r\n", count),
        ("*9223372036854775808\r\n", count),
        ("*-9223372036854775809\r\n", count),
        ("*1\r\n$-1\r\n", length),
        ("*1\r\n$01\r\n", length),
        ("*1\r\n$\r\n", length),
        ("*1\r\n$+4\r\nPING\r\n", length),
        ("*1\r\n$4x\r\n", length),
        ("*1\r\n$536870913\r\n", length),
        ("*1\r\n$99999999999999999999\r\n", length),
        ("\"PING\r\n", quotes),
        ("'PING'x\r\n", quotes),
        ("P\"IN\"G\r\n", quotes),
    ] {
        assert_eq!(error(bytes.as_bytes()), answer, "{bytes:?}");
    }
    let long = "1".repeat(70_000);
    for (head, answer) in [
        ("", "ERR Protocol error: too big inline request"),
        ("*", "ERR Protocol error: too big mbulk count string"),
        ("*1\r\n$", "ERR Protocol error: too big bulk count string"),
        ("*1\r\n", "ERR Protocol error: too big bulk count string"),
    ] {
        assert_eq!(error(format!("{head}{long}").as_bytes()), answer);
    }
}

#[test]
fn error_quotes_offending_byte_raw_except_line_ends() {
    for (byte, shown) in [(b'\xFF', b'\xFF'), (b'\n', b' '), (b'\r', b' '), (0, 0)] {
        let bytes = [b"*1\r\n".as_slice(), &[byte], b"\r\n"].concat();
        let mut reply = Reply::default();
        scan_all(&bytes, RequestLimits::default()).unwrap_err().reply(&mut reply);
        let answer = [b"-ERR Protocol error: expected '$', got '".as_slice(), &[shown], b"'\r\n"];
        assert_eq!(reply.bytes, answer.concat());
    }
}

#[test]
fn malformed_frames_that_redis_accepts_are_rejected() {
    let end = "ERR Protocol error: expected CRLF after bulk";
    assert_eq!(error(b"*1\r\n$4\r\nPINGxx"), end);
    assert_eq!(error(b"*1\r\n$4\r\nPING\rx"), end);
    assert_eq!(error(b"*1\r\n$3\r\nPING\r\n"), end);
    assert_eq!(error(b"*1\rx"), "ERR Protocol error: invalid multibulk length");
    assert_eq!(error(b"*1\r\n$4\rxPING\r\n"), "ERR Protocol error: invalid bulk length");
    assert_eq!(error(b"*1048577\r\n"), "ERR Protocol error: invalid multibulk length");
}

#[test]
fn unauthenticated_clients_have_lower_limits() {
    let unauthenticated = RequestLimits::unauthenticated();
    let ten: Request = vec![vec![b'x'; 16 << 10]; 10];
    assert_eq!(scan_all(&encode(&ten), unauthenticated), Ok(vec![ten]));
    for (bytes, answer) in [
        ("*11\r\n", "ERR Protocol error: unauthenticated multibulk length"),
        ("*2147483648\r\n", "ERR Protocol error: invalid multibulk length"),
        ("*1\r\n$16385\r\n", "ERR Protocol error: unauthenticated bulk length"),
        ("*1\r\n$536870913\r\n", "ERR Protocol error: invalid bulk length"),
    ] {
        assert_eq!(scan_all(bytes.as_bytes(), unauthenticated).unwrap_err().to_string(), answer);
    }
}

#[test]
fn limits_are_exact_however_bytes_are_split() {
    let limits =
        RequestLimits { arguments: 3, bulk: 5, inline: 8, request: 36, ..RequestLimits::default() };
    let rejected = |bytes: &str| scan_all(bytes.as_bytes(), limits).unwrap_err();
    assert!(scan_all(b"12345678\r\n12345678\n", limits).is_ok());
    assert_eq!(rejected("123456789\r\n"), ProtocolError::InlineLine);
    assert_eq!(rejected("12345678\r9\n"), ProtocolError::InlineLine);
    assert!(scan_all(b"*3\r\n$5\r\nabcde\r\n$5\r\nabcde\r\n$3\r\nabc\r\n", limits).is_ok());
    assert_eq!(rejected("*4\r\n"), ProtocolError::Count);
    assert_eq!(rejected("*1\r\n$6\r\n"), ProtocolError::BulkLength);
    assert_eq!(rejected("*3\r\n$5\r\nabcde\r\n$5\r\nabcde\r\n$5\r\n"), ProtocolError::Request);
    let none = RequestLimits { request: 0, ..limits };
    assert_eq!(scan_all(b"*1\r\n$0\r\n", none), Err(ProtocolError::Request));
}

#[test]
fn lowered_bulk_limit_spares_partial_argument() {
    let mut connection = Connection::new(RequestLimits::default());
    connection.receive(b"*2\r\n$4\r\nEC").unwrap();
    connection.limits.bulk = 3;
    connection.receive(b"HO\r\n$3\r\nabc\r\n").unwrap();
    assert_eq!(connection.requests, vec![words("ECHO abc")]);
}

#[test]
fn needed_does_not_trust_declared_lengths() {
    let mut scanner = RequestScanner::new();
    let head = b"*2\r\n$3\r\nGET\r\n$100\r\n";
    assert_eq!(scanner.needed(0), 0);
    assert_eq!(scanner.scan(head, &RequestLimits::default()), Ok(None));
    assert_eq!(scanner.needed(head.len()), 102);
    assert_eq!(scanner.needed(head.len() + 102), 0);

    let mut scanner = RequestScanner::new();
    let head = b"*1\r\n$500000000\r\n";
    assert_eq!(scanner.scan(head, &RequestLimits::default()), Ok(None));
    assert_eq!(scanner.needed(head.len()), 64 << 10);
    assert_eq!(scanner.needed(10_000_000), 10_000_000);
    assert_eq!(scanner.needed(499_999_999), 19);
}

/// After each piece only the one incomplete argument is unparsed, so no byte is read more than a
/// few times.
#[test]
fn million_arguments_in_pieces_scan_in_linear_time() {
    const COUNT: usize = 1_000_000;
    let mut bytes = format!("*{COUNT}\r\n").into_bytes();
    for index in 0..COUNT {
        let digits = index.to_string();
        bytes.extend_from_slice(format!("${}\r\n{digits}\r\n", digits.len()).as_bytes());
    }
    let (mut scanner, limits) = (RequestScanner::new(), RequestLimits::default());
    let mut received = 0;
    let consumed = loop {
        received = (received + (16 << 10)).min(bytes.len());
        match scanner.scan(&bytes[..received], &limits).unwrap() {
            Some(consumed) => break consumed,
            None => assert!(received - scanner.position < 16, "the scanner rescans old bytes"),
        }
    };
    assert_eq!(consumed, bytes.len());
    let arguments = scanner.arguments().slices(&bytes);
    assert_eq!(arguments.len(), COUNT);
    assert_eq!(arguments[COUNT - 1], b"999999");
    drop(arguments);
    scanner.scan(b"", &limits).unwrap();
    assert!(
        scanner.arguments.ranges.capacity() <= RETAINED_CAPACITY_MAX,
        "a long request did not free its memory"
    );
}

#[test]
fn no_line_is_searched_twice() {
    for head in ["", "*", "*1\r\n$"] {
        let (mut scanner, limits) = (RequestScanner::new(), RequestLimits::default());
        let mut buffer = head.as_bytes().to_vec();
        for _ in 0..60_000 {
            buffer.push(b'7');
            assert_eq!(scanner.scan(&buffer, &limits), Ok(None));
            assert!(buffer.len() < head.len() + 10 || scanner.searched == buffer.len());
        }
    }
}

/// A client that never completes its request gets an error before the buffer or the ranges exceed
/// the limits.
#[test]
fn endless_partial_frames_use_bounded_memory() {
    let limits = RequestLimits { request: 1 << 20, ..RequestLimits::default() };
    for (head, body) in [
        ("", "x"),
        ("", "\"x\" "),
        ("*", "1"),
        ("*-", "0"),
        ("*1\r\n", "x"),
        ("*1\r\n$", "4"),
        ("*1048576\r\n", "$0\r\n\r\n"),
        ("*1048576\r\n", "$5\r\nabcde\r\n"),
        ("*1048576\r\n$500000\r\n", "x"),
        ("", "\r\n"),
        ("", "*0\r\n"),
        ("", "\r"),
    ] {
        let mut connection = Connection::new(limits);
        connection.receive(head.as_bytes()).unwrap();
        let piece = body.repeat((16 << 10) / body.len());
        let ended = (0..100).any(|_| {
            let ended = connection.receive(piece.as_bytes()).is_err();
            assert!(connection.buffer.len() <= limits.request + limits.inline + piece.len());
            assert!(connection.scanner.arguments.ranges.capacity() <= 1 << 18);
            ended
        });
        assert!(ended || connection.buffer.len() < 4, "{head:?} {body:?} was never rejected");
    }
}

fn any_request() -> impl Strategy<Value = Request> {
    let argument = prop_oneof![
        6 => prop::collection::vec(any::<u8>(), 0..12),
        2 => prop::collection::vec(prop::sample::select(b"\r\n*$-0123456789".to_vec()), 0..12),
        1 => prop::collection::vec(any::<u8>(), 95..1030),
    ];
    prop::collection::vec(argument, 1..6)
}

/// A request in inline or multibulk encoding, possibly preceded by a blank request.
fn any_encoding() -> impl Strategy<Value = (Vec<u8>, Request)> {
    let blank = prop::sample::select(vec!["", "\r\n", "\n", " \r\n", "*0\r\n", "*-1\r\n"]);
    (blank, any_request(), 0..3u8).prop_map(|(blank, request, encoding)| {
        let mut bytes = blank.as_bytes().to_vec();
        if encoding == 0 {
            for argument in &request {
                bytes.extend_from_slice(b" \"");
                argument.iter().for_each(|byte| bytes.extend(format!("\\x{byte:02X}").bytes()));
                bytes.push(b'"');
            }
            bytes.extend_from_slice(if request.len() % 2 == 0 {
                b"\r\n".as_slice()
            } else {
                b"\n"
            });
        } else {
            bytes.extend(encode(&request));
        }
        (bytes, request)
    })
}

/// The oracle's parse of the frame at the front of `bytes`, if it is complete and is blank or a
/// flat array of bulk strings.
fn oracle(bytes: &[u8]) -> Option<(Request, usize)> {
    let (frame, consumed) = decode_range(bytes).ok()??;
    let arguments = match frame {
        RangeFrame::Null => return Some((vec![], consumed)),
        RangeFrame::Array(items) => items,
        _ => return None,
    };
    let arguments = arguments.into_iter().map(|item| match item {
        RangeFrame::BulkString((start, end)) => Some(bytes[start..end].to_vec()),
        _ => None,
    });
    Some((arguments.collect::<Option<_>>()?, consumed))
}

/// Asserts that the scanner and the oracle parse `bytes` alike. The scanner may be stricter, except
/// on canonically encoded frames.
fn compare_with_oracle(bytes: &[u8]) {
    if bytes.first() != Some(&b'*') {
        return;
    }
    let mut scanner = RequestScanner::new();
    let answer = scanner.scan(bytes, &RequestLimits::default());
    let expected = oracle(bytes);
    if let Ok(Some(consumed)) = answer {
        let request = scanner.arguments().slices(bytes).iter().map(|part| part.to_vec()).collect();
        let negative = bytes.starts_with(b"*-");
        assert!(negative || expected == Some((request, consumed)), "{}", bytes.escape_ascii());
    } else if let Some((request, consumed)) = expected {
        assert_ne!(bytes[..consumed], encode(&request), "refused: {answer:?}");
    }
}

fn mutate(bytes: &mut Vec<u8>, kind: u8, at: usize, byte: u8) {
    let at = at % (bytes.len() + 1);
    match kind % 4 {
        0 => bytes.insert(at, byte),
        1 => bytes.truncate(at),
        _ if at == bytes.len() => bytes.push(byte),
        2 => bytes[at] = byte,
        _ => drop(bytes.remove(at)),
    }
}

proptest! {
    #[test]
    fn result_is_independent_of_read_boundaries(
        stream in prop::collection::vec(any_encoding(), 0..8),
        cuts in prop::collection::vec(1..40usize, 1..20),
    ) {
        let bytes: Vec<u8> = stream.iter().flat_map(|(bytes, _)| bytes.clone()).collect();
        let expected: Vec<Request> = stream.into_iter().map(|(_, request)| request).collect();
        let mut connection = Connection::new(RequestLimits::default());
        let (mut rest, mut sizes) = (&bytes[..], cuts.iter().cycle());
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(rest.len().min(*sizes.next().unwrap()));
            connection.receive(piece).unwrap();
            rest = after;
        }
        prop_assert!(connection.buffer.is_empty());
        prop_assert_eq!(connection.requests, expected);
    }

    #[test]
    fn valid_requests_are_read_as_by_the_oracle(request in any_request(), more: Vec<u8>) {
        let mut bytes = encode(&request);
        let len = bytes.len();
        bytes.extend(more);
        prop_assert_eq!(oracle(&bytes), Some((request, len)));
        compare_with_oracle(&bytes);
    }

    #[test]
    fn mutated_requests_are_never_read_differently(
        request in any_request(),
        mutations in prop::collection::vec((any::<u8>(), any::<usize>(), any_byte()), 1..4),
    ) {
        let mut bytes = encode(&request);
        mutations.into_iter().for_each(|(kind, at, byte)| mutate(&mut bytes, kind, at, byte));
        compare_with_oracle(&bytes);
    }
}

fn any_byte() -> impl Strategy<Value = u8> {
    prop_oneof![prop::sample::select(b"\r\n*$-0123456789".to_vec()), any::<u8>()]
}

/// Seeded fuzzing with corrupted streams in random pieces: no panic, bounded memory, and the same
/// result whether or not the stream is split.
#[test]
fn fuzz_seeded() {
    let mut random = fastrand::Rng::with_seed(17);
    let limits = RequestLimits {
        arguments: 50,
        bulk: 300,
        inline: 64,
        request: 600,
        ..RequestLimits::default()
    };
    let alphabet = b"\r\n\r\n*$-0123456789 \"'\\xab\0\xFF";
    for _ in 0..20_000 {
        let mut bytes = Vec::new();
        for _ in 0..random.usize(1..4) {
            let request: Request = (0..random.usize(1..5))
                .map(|_| {
                    (0..random.usize(0..20)).map(|_| *random.choice(alphabet).unwrap()).collect()
                })
                .collect();
            bytes.extend(encode(&request));
        }
        for _ in 0..random.usize(0..6) {
            let byte = *random.choice(alphabet).unwrap();
            mutate(&mut bytes, random.u8(..), random.usize(..), byte);
        }
        compare_with_oracle(&bytes);
        let mut whole = Connection::new(limits);
        let answer = whole.receive(&bytes);
        let mut cut = Connection::new(limits);
        let mut rest = &bytes[..];
        let mut cut_answer = Ok(());
        while !rest.is_empty() && cut_answer.is_ok() {
            let (piece, after) = rest.split_at(random.usize(1..=rest.len()));
            cut_answer = cut.receive(piece);
            assert!(cut.scanner.arguments.ranges.capacity() <= 64);
            assert!(cut.scanner.arguments.text.capacity() <= 128);
            rest = after;
        }
        assert_eq!(
            (answer, whole.requests),
            (cut_answer, cut.requests),
            "{}",
            bytes.escape_ascii()
        );
    }
}
