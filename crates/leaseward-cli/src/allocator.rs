//! Uses mimalloc for the agent's small blocks, and libc's allocator for everything else.
//!
//! mimalloc makes a voter faster, but reserves much address space: shims lock their memory, and template renderers
//! limit it. It also keeps the large buffers of a config change, which `malloc_trim` returns to the kernel.
//!
//! Invariant: within a process, the size of a block alone determines its allocator.

#![expect(unsafe_code, reason = "an allocator implements an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::LazyLock;

use mimalloc::MiMalloc;
use rustix::fs::{Mode, OFlags};

const SMALL_BYTES_MAX: usize = 8 << 10;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The standard library allocates before `main`, and `env::args` would allocate too.
static IS_AGENT: LazyLock<bool> = LazyLock::new(|| {
    let mut line = [0; 4096];
    let file = rustix::fs::open(c"/proc/self/cmdline", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    file.and_then(|file| rustix::io::read(file, &mut line)).is_ok_and(|length| is_agent(&line[..length]))
});

fn is_agent(command_line: &[u8]) -> bool {
    command_line.split(|byte| *byte == 0).nth(1) == Some(b"agent")
}

// This crate is optimised for size, which would add several calls to every allocation.
#[inline(always)]
fn uses_mimalloc(size: usize) -> bool {
    size <= SMALL_BYTES_MAX && *IS_AGENT
}

/// Makes the agent return large blocks to the kernel as soon as it frees them.
///
/// glibc does so at first, for blocks of 128 KiB or more. After each such free, however, it raises that threshold to the
/// block's size. Snapshots and config files then stay in the arena of every thread that has handled one, and a voter's
/// memory keeps rising while its data does not. Setting a threshold turns the adjustment off.
pub(crate) fn configure() {
    if *IS_AGENT {
        fix_thresholds();
    }
}

fn fix_thresholds() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` only changes the allocator's settings, under its own lock.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
        // Each arena may keep this much free memory at its end, so that a burst of smaller blocks causes no page faults.
        libc::mallopt(libc::M_TRIM_THRESHOLD, 1 << 20);
    }
}

struct Allocator;

// SAFETY: callers pass a block's current layout, so each call reaches the allocator that owns the block.
unsafe impl GlobalAlloc for Allocator {
    #[inline(always)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { if uses_mimalloc(layout.size()) { MiMalloc.alloc(layout) } else { System.alloc(layout) } }
    }

    #[inline(always)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe {
            if uses_mimalloc(layout.size()) { MiMalloc.alloc_zeroed(layout) } else { System.alloc_zeroed(layout) }
        }
    }

    #[inline(always)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (uses_mimalloc(layout.size()), uses_mimalloc(size)) {
            (true, true) => unsafe { MiMalloc.realloc(block, layout, size) },
            (false, false) => unsafe { System.realloc(block, layout, size) },
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }

    #[inline(always)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe {
            if uses_mimalloc(layout.size()) { MiMalloc.dealloc(block, layout) } else { System.dealloc(block, layout) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_agent_uses_mimalloc() {
        assert!(is_agent(b"/usr/bin/leaseward\0agent\0--bootstrap\0"));
        assert!(!is_agent(b"leaseward\0shim\0agent\0") && !is_agent(b"agent\0") && !is_agent(b""));
    }

    #[cfg(target_env = "gnu")]
    #[test]
    fn a_large_block_gets_its_own_mapping_after_a_larger_one_was_freed() {
        fix_thresholds();
        let larger = std::hint::black_box(vec![1_u8; 16 << 20]);
        drop(larger);

        // glibc rounds a mapped block up to whole pages, and a block in an arena only to 16 bytes.
        let block = std::hint::black_box(vec![1_u8; 8 << 20]);
        // SAFETY: the block is alive, and comes from libc's allocator.
        let spare = unsafe { libc::malloc_usable_size(block.as_ptr().cast_mut().cast()) } - block.len();
        assert!(spare > 1024, "the block is in an arena, which keeps it after it is freed: {spare} spare bytes");
    }
}
