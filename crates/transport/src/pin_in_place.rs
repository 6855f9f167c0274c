//! Boxes a large future without a copy.

use std::pin::Pin;

/// Boxes the future that `make` returns.
///
/// `Box::pin` builds a future on the stack and copies all of it, although a new future holds only
/// its arguments. This allocates first, so that the compiler can write them straight to the heap.
#[inline]
pub fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let place = Box::<F>::new_uninit();
    Box::into_pin(Box::write(place, make()))
}
