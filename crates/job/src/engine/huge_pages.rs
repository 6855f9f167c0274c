//! Large buffers in huge pages, where the system has them.
//!
//! Tables and sort buffers are accessed at random. With small pages most accesses also miss the
//! TLB, and filling a buffer takes a page fault per 4 KiB.

use std::alloc::{Layout, handle_alloc_error};
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};

use bytemuck::Pod;
use memmap2::MmapMut;

/// A slice of fixed length. Pages that were never touched take no memory.
pub(crate) struct HugeBuffer<T>(Option<MmapMut>, PhantomData<T>);

impl<T: Pod> HugeBuffer<T> {
    pub(crate) fn empty() -> Self {
        Self(None, PhantomData)
    }

    pub(crate) fn zeroed(len: usize) -> Self {
        let layout = Layout::array::<T>(len).expect("the buffer is within a slot's memory");
        let map = MmapMut::map_anon(layout.size()).unwrap_or_else(|_| handle_alloc_error(layout));
        // Best effort.
        #[cfg(target_os = "linux")]
        let _ = map.advise(memmap2::Advice::HugePage);
        Self(Some(map), PhantomData)
    }
}

impl<T: Pod> Deref for HugeBuffer<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        self.0.as_deref().map_or(&[], bytemuck::cast_slice)
    }
}

impl<T: Pod> DerefMut for HugeBuffer<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        self.0.as_deref_mut().map_or(&mut [], bytemuck::cast_slice_mut)
    }
}
