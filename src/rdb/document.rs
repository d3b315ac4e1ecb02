//! JSON documents, which Redis and Valkey save as values of the module type `ReJSON-RL`.
//!
//! ```text
//! module id + encoding │ 5 │ string │ 0       encoding 3: JSON text; 4, from Redis 8.8: CBOR
//! ```

use std::io::{self, BufRead};

use kvorum_json::cbor::parse_cbor;
use kvorum_json::compact::compact_text;
use kvorum_json::print::document_text;
use kvorum_json::rounding::has_rounded_number;

use super::decode::{PartSink, ValueOutcome, skip_module_fields};
use super::encode::{put_length, put_string};
use super::input::RdbInput;
use super::value::ValuePart;

/// The type's name, without the ten bits of the encoding.
const MODULE_ID: u64 = 0x45e2_5238_df91_2c00;
const TEXT: u64 = 3;
const CBOR: u64 = 4;

const STRING_FIELD: u64 = 5;
const END: u64 = 0;

/// The encoding, if `id` is that of a document.
pub(super) fn encoding_of(id: u64) -> Option<u64> {
    id.checked_sub(MODULE_ID).filter(|encoding| *encoding < 1 << 10)
}

/// Reads what follows the module id.
pub(super) fn read<R: BufRead>(
    input: &mut RdbInput<R>,
    encoding: u64,
    sink: PartSink<'_>,
) -> io::Result<ValueOutcome> {
    if !matches!(encoding, TEXT | CBOR) {
        skip_module_fields(input)?;
        return Ok(ValueOutcome::Unsupported(format!(
            "module type ReJSON-RL in encoding {encoding}"
        )));
    }
    let (STRING_FIELD, bytes, END) = (input.length()?, input.string()?, input.length()?) else {
        return Err(input.malformed("a JSON document is damaged"));
    };
    let text = match encoding {
        TEXT => compact_text(&bytes),
        _ => parse_cbor(&bytes).and_then(|root| document_text(&root, 0)),
    };
    match text {
        Ok(text) if encoding == TEXT && text != bytes && has_rounded_number(&bytes) => {
            sink(ValuePart::Document(text)).map(|()| ValueOutcome::Rounded)
        }
        Ok(text) => sink(ValuePart::Document(text)).map(|()| ValueOutcome::Read),
        Err(why) => Ok(ValueOutcome::Unsupported(format!("JSON document: {why}"))),
    }
}

pub(super) fn write(out: &mut Vec<u8>, text: &[u8]) {
    put_length(out, MODULE_ID + TEXT);
    put_length(out, STRING_FIELD);
    put_string(out, text);
    put_length(out, END);
}
