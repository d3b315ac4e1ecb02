//! A string as the commands read it that need only a part, such as GETBIT. A long compressed one is
//! decompressed once, and kept by the store like the text of an [`OpenDocument`].

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::Arc;

use kvorum_base::threshold::Threshold;

use super::document::OpenDocument;
use super::view::{KeyReader, KeyView, ViewValue, WrongType};

/// A shorter string is decompressed by each command.
const KEPT_SIZE_MIN: Threshold = Threshold { product: 8 << 10, tests: 512 };

/// The bytes of a string.
#[derive(Debug)]
pub struct OpenString<'a> {
    /// They are here, unless `open` has them.
    bytes: Cow<'a, [u8]>,
    open: Option<Arc<OpenDocument>>,
}

impl<'a> OpenString<'a> {
    /// The string in `view`, which is that of `key` in `reader`. It is empty if the key is missing.
    pub fn of(
        reader: &dyn KeyReader,
        key: &[u8],
        view: Option<&'a KeyView<'_>>,
    ) -> Result<OpenString<'a>, WrongType> {
        let open = match view.map(|view| &view.value) {
            Some(&ViewValue::Stored(stored))
                if stored.lz4 && stored.len() >= KEPT_SIZE_MIN.get() =>
            {
                reader.open_string(key, stored)
            }
            _ => None,
        };
        let bytes = view.filter(|_| open.is_none()).map_or(Ok(Cow::default()), KeyView::string)?;
        Ok(OpenString { bytes, open })
    }
}

impl Deref for OpenString<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.open.as_ref().and_then(|open| open.text()).unwrap_or(&self.bytes)
    }
}
