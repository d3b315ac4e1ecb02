//! Derives a simulation's randomness from its seed, including the iteration order of hash maps.
//!
//! std takes the keys of a thread's `HashMap`s from the C function `getrandom`, and lets a program
//! replace that. The test binary does so.

use std::cell::RefCell;
use std::ffi::c_uint;
use std::fs::File;
use std::io::Read;

thread_local! {
    static SEEDED: RefCell<Option<fastrand::Rng>> = const { RefCell::new(None) };
}

/// Call it first on a new thread.
pub(super) fn seed(seed: u64) {
    fastrand::seed(seed);
    SEEDED.set(Some(fastrand::Rng::new()));
    // The first map draws the keys of all that follow. TLS keeps its real randomness.
    let _ = std::hash::RandomState::new();
    SEEDED.set(None);
}

/// # Safety
/// `buffer` must be valid for writing `len` bytes, as for the C library's function.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, _flags: c_uint) -> isize {
    let mut bytes = vec![0; len];
    let filled = SEEDED.with_borrow_mut(|seeded| match seeded {
        Some(rng) => {
            rng.fill(&mut bytes);
            Ok(())
        }
        None => File::open("/dev/urandom").and_then(|mut source| source.read_exact(&mut bytes)),
    });
    // SAFETY: the caller provides `len` bytes, and a copy of none is valid for any pointer.
    unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), len) };
    if filled.is_ok() { len as isize } else { -1 }
}
