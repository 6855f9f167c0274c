//! The allocator, and how soon it returns free memory to the system.

use std::ffi::{c_int, c_long};

/// The system allocator takes a sixth of the CPU time under write load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` of `mimalloc.h`, which the bindings don't name: for how many
/// milliseconds free memory is kept for reuse.
const PURGE_DELAY: c_int = 15;
/// The allocator's default delay.
const DEFAULT_DELAY_MS: c_long = 1_000;
/// A flush frees tens of MiB at once, so this delay saves an eighth of the memory during a
/// read-only period. Without any delay, range reads need 50% more CPU.
pub(crate) const SHORT_DELAY_MS: c_long = 200;

/// Makes arenas smaller, unless `MIMALLOC_ARENA_RESERVE` sets their size. A whole arena counts
/// against `RLIMIT_DATA`, and above that limit allocations can fail while the arena has room.
/// Arenas are never unmapped, so huge objects stay out of them: each could need another one.
///
/// Runs before `main`, because Rust's runtime allocates, which maps the first arena.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the loader calls this, and it calls foreign functions")]
#[used]
#[unsafe(link_section = ".init_array")]
static SET_ARENA_SIZE: extern "C" fn() = {
    /// `mi_option_arena_reserve` of `mimalloc.h`: how many KiB are mapped at a time.
    const ARENA_RESERVE: c_int = 23;
    const DEFAULT_KIB: c_long = 1 << 20;
    const SMALL_KIB: c_long = 128 << 10;
    /// `mi_option_arena_max_object_size`: an object of more KiB gets a mapping of its own.
    const ARENA_OBJECT_MAX: c_int = 45;
    const DEFAULT_OBJECT_KIB: c_long = 2 << 20;
    /// Below the largest value.
    const OBJECT_KIB: c_long = 7 << 10;

    extern "C" fn set() {
        // SAFETY: as in `set_purge_delay`. Neither function needs Rust's runtime.
        unsafe {
            if libmimalloc_sys::mi_option_get(ARENA_RESERVE) == DEFAULT_KIB {
                libmimalloc_sys::mi_option_set(ARENA_RESERVE, SMALL_KIB);
            }
            if libmimalloc_sys::mi_option_get(ARENA_OBJECT_MAX) == DEFAULT_OBJECT_KIB {
                libmimalloc_sys::mi_option_set(ARENA_OBJECT_MAX, OBJECT_KIB);
            }
        }
    }
    set
};

/// Sets the purge delay, unless `MIMALLOC_PURGE_DELAY` overrides it. Must be called before other
/// threads start.
#[allow(unsafe_code, reason = "the allocator's options are set by a foreign function")]
pub(crate) fn set_purge_delay(delay_ms: c_long) {
    // SAFETY: both functions take only integers, and no other thread exists yet. The comparison
    // with the default guards against a version that numbers its options differently.
    unsafe {
        if libmimalloc_sys::mi_option_get(PURGE_DELAY) == DEFAULT_DELAY_MS {
            libmimalloc_sys::mi_option_set(PURGE_DELAY, delay_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(unsafe_code, reason = "reads an option of the allocator")]
    fn the_option_is_the_one_that_is_meant() {
        set_purge_delay(SHORT_DELAY_MS);
        // SAFETY: it takes a number only.
        let delay = unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) };
        let is_given = std::env::var_os("MIMALLOC_PURGE_DELAY").is_some();
        assert!(is_given || delay == SHORT_DELAY_MS, "{delay} ms");
    }
}
