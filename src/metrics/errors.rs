//! Counts of error replies by error code (the reply's first word).

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Maximum distinct codes to count: clients can make up their own.
const CODES_MAX: usize = 128;

/// The number of error replies for each error code.
#[derive(Debug, Default)]
pub struct ErrorStats(Mutex<BTreeMap<String, u64>>);

impl ErrorStats {
    /// Counts an error reply.
    pub fn record(&self, reply: &[u8]) {
        let line = reply.strip_prefix(b"-").unwrap_or(reply);
        let code = line.split(|byte| byte.is_ascii_whitespace()).next().unwrap_or_default();
        let code = String::from_utf8_lossy(code);
        let mut all = self.0.lock();
        if let Some(count) = all.get_mut(&*code) {
            *count += 1;
        } else if all.len() < CODES_MAX {
            all.insert(code.into_owned(), 1);
        }
    }

    /// Each error code with its count.
    pub fn snapshot(&self) -> Vec<(String, u64)> {
        self.0.lock().iter().map(|(code, count)| (code.clone(), *count)).collect()
    }

    /// Clears all counts.
    pub fn reset(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_code() {
        let errors = ErrorStats::default();
        for reply in ["-ERR no\r\n", "-WRONGTYPE it is\r\n", "-ERR other\r\n", "-EXECABORT\r\n"] {
            errors.record(reply.as_bytes());
        }
        let all = errors.snapshot();
        let all: Vec<_> = all.iter().map(|(code, count)| (&code[..], *count)).collect();
        assert_eq!(all, [("ERR", 2), ("EXECABORT", 1), ("WRONGTYPE", 1)]);
        (0..1_000).for_each(|n| errors.record(format!("-E{n}").as_bytes()));
        assert_eq!(errors.snapshot().len(), CODES_MAX);
    }
}
