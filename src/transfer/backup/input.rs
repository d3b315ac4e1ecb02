//! Reads the numbers and strings of a backup's content.
//!
//! Invariant: a declared length allocates nothing before its bytes have arrived.

use std::io::{self, BufRead, Read};

use kvorum_base::limits::VALUE_SIZE_MAX;

use super::blocks::BlockReader;

impl<R: Read> BlockReader<R> {
    /// The next bytes; at least one.
    #[inline]
    fn available(&mut self) -> io::Result<&[u8]> {
        if self.fill_buf()?.is_empty() {
            return Err(self.damaged("it ends within a record"));
        }
        self.fill_buf()
    }

    #[inline]
    pub(super) fn byte(&mut self) -> io::Result<u8> {
        let byte = self.available()?[0];
        self.consume(1);
        Ok(byte)
    }

    /// A varint.
    pub(super) fn number(&mut self) -> io::Result<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(self.damaged("a number is too long"))
    }

    /// 0 for `None`, or else the number plus one.
    pub(super) fn optional(&mut self) -> io::Result<Option<u64>> {
        Ok(self.number()?.checked_sub(1))
    }

    /// A length, and so many bytes.
    pub(super) fn string(&mut self) -> io::Result<Vec<u8>> {
        let (size, mut string) = (self.number()?, Vec::new());
        if size > VALUE_SIZE_MAX as u64 {
            return Err(self.damaged("a string is too long"));
        }
        while string.len() < size as usize {
            let bytes = self.available()?;
            let count = bytes.len().min(size as usize - string.len());
            string.extend_from_slice(&bytes[..count]);
            self.consume(count);
        }
        Ok(string)
    }

    /// A count, and so many items.
    pub(super) fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> io::Result<T>,
    ) -> io::Result<Vec<T>> {
        (0..self.number()?).map(|_| item(self)).collect()
    }
}
