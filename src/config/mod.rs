//! Flags, environment and file, made into checked settings.
//!
//! ```text
//!  settings.rs   every setting once: its field and its row
//!       │
//!       ├─ row.rs         flags, help and names of variables
//!       ├─ source.rs      flag ▷ KVORUM_* ▷ file: the first that is there decides
//!       │                 (environment.rs, file.rs, and nearest.rs for what is misspelt)
//!       ├─ value.rs …     text ──► value, or why not: at the start and for CONFIG SET
//!       └─ start.rs       all texts ──► Settings
//! ```

pub mod child;
pub mod environment;
mod file;
pub mod members;
mod nearest;
pub mod output_limit;
pub mod redaction;
pub mod remarks;
pub mod row;
pub mod secret;
pub mod settings;
pub mod source;
pub mod start;
mod text;
pub mod value;
pub mod word;
