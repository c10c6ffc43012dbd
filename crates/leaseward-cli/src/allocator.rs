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

fn uses_mimalloc(size: usize) -> bool {
    size <= SMALL_BYTES_MAX && *IS_AGENT
}

struct Allocator;

// SAFETY: callers pass a block's current layout, so each call reaches the allocator that owns the block.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { if uses_mimalloc(layout.size()) { MiMalloc.alloc(layout) } else { System.alloc(layout) } }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe {
            if uses_mimalloc(layout.size()) { MiMalloc.alloc_zeroed(layout) } else { System.alloc_zeroed(layout) }
        }
    }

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
}
