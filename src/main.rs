//! The `kvorum` binary: the allocator and a call into [`kvorum::cli`].

use std::process::ExitCode;

/// jemalloc returns memory to the system after a node's data has shrunk, which glibc's allocator
/// does not.
#[cfg(not(feature = "system-allocator"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Background threads return free memory after a tenth of a second, because paging frees hundreds
/// of megabytes per second; by default the next allocating thread would, after ten seconds. macOS
/// has none. Small allocations share slabs of 64 KiB, because jemalloc never frees its per-slab
/// metadata. It counts them in pages: 16 KiB on Apple's arm64, and 64 KiB on other arm64 systems.
const SETTINGS: &[u8] = match (cfg!(target_vendor = "apple"), cfg!(target_arch = "aarch64")) {
    (false, false) => {
        b"background_thread:true,dirty_decay_ms:100,muzzy_decay_ms:0,slab_sizes:1-4096:16\0"
    }
    (false, true) => {
        b"background_thread:true,dirty_decay_ms:100,muzzy_decay_ms:0,slab_sizes:1-4096:1\0"
    }
    (true, false) => {
        b"background_thread:false,dirty_decay_ms:100,muzzy_decay_ms:0,slab_sizes:1-4096:16\0"
    }
    (true, true) => {
        b"background_thread:false,dirty_decay_ms:100,muzzy_decay_ms:0,slab_sizes:1-4096:4\0"
    }
};

/// jemalloc reads this symbol before `main`, as a C pointer to a C string. Exporting a name is
/// unsafe because two symbols of one name would be undefined behaviour; this name is the documented
/// one of jemalloc's builds for Rust, weak there and defined nowhere else. A reference to an array
/// is a plain pointer, and the text ends with NUL.
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static ALLOCATOR_SETTINGS: &[u8; SETTINGS.len()] = SETTINGS.first_chunk().unwrap();

fn main() -> ExitCode {
    kvorum::cli::main()
}
