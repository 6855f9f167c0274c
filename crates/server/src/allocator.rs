//! The allocator, and how soon it returns free memory to the system.
//!
//! Only defaults are set here, so the allocator's variables, such as `MIMALLOC_PURGE_DELAY`, prevail.

use std::ffi::c_long;

use mimalloc::sys;

/// The system allocator takes a sixth of the CPU time under write load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A flush frees tens of MiB at once, so this delay saves an eighth of the memory during a
/// read-only period. Without any delay, range reads need 50% more CPU.
pub(crate) const SHORT_DELAY_MS: c_long = 200;

/// Makes arenas smaller. A whole arena counts against `RLIMIT_DATA`, and above that limit
/// allocations can fail while the arena has room. Arenas are never unmapped, so huge objects stay
/// out of them: each could need another one.
///
/// Runs before `main`, because Rust's runtime allocates, which maps the first arena.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the loader calls this")]
#[used]
#[unsafe(link_section = ".init_array")]
static SET_ARENA_SIZE: extern "C" fn() = {
    const ARENA_KIB: c_long = 128 << 10;
    /// A larger object gets a mapping of its own. This is below the size of the largest value.
    const OBJECT_KIB: c_long = 7 << 10;

    extern "C" fn set() {
        set_default(sys::mi_option_arena_reserve, ARENA_KIB);
        set_default(sys::mi_option_arena_max_object_size, OBJECT_KIB);
    }
    set
};

/// Sets for how many milliseconds free memory is kept for reuse.
pub(crate) fn set_purge_delay(delay_ms: c_long) {
    set_default(sys::mi_option_purge_delay, delay_ms);
    // By default the free parts of an arena wait four times as long.
    set_default(sys::mi_option_arena_purge_mult, 1);
}

#[allow(unsafe_code, reason = "the allocator's crate has no safe form of this function")]
fn set_default(option: sys::mi_option_t, value: c_long) {
    // SAFETY: the function takes only integers, stores atomically, and needs no Rust runtime.
    unsafe { sys::mi_option_set_default(option, value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_delay_is_set_unless_a_variable_gives_it() {
        set_purge_delay(SHORT_DELAY_MS);
        let delay = mimalloc::option_get(sys::mi_option_purge_delay);
        let is_given = std::env::var_os("MIMALLOC_PURGE_DELAY").is_some();
        assert!(is_given || delay == SHORT_DELAY_MS, "{delay} ms");
    }
}
