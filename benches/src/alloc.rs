//! A global allocator that can count either live bytes or allocations.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicI64, AtomicU8, AtomicU64, Ordering},
};

/// Wraps the system allocator. It counts only while a [`LiveBytes`] or [`Allocations`] exists, so that counting does
/// not slow down the timed rounds.
pub struct Counting;

static MODE: AtomicU8 = AtomicU8::new(NOTHING);
static LIVE: AtomicI64 = AtomicI64::new(0);
static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static ALLOCATED: AtomicU64 = AtomicU64::new(0);

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(0, layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(0, layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        record(layout.size(), 0);
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record(layout.size(), size);
        unsafe { System.realloc(block, layout, size) }
    }
}

/// Records that a block changed size. `old` is 0 for an allocation, and `new` is 0 for a deallocation.
fn record(old: usize, new: usize) {
    match MODE.load(Ordering::Relaxed) {
        LIVE_BYTES => {
            LIVE.fetch_add(signed(new) - signed(old), Ordering::Relaxed);
        }
        EVERY_ALLOCATION if new > 0 => {
            ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
            ALLOCATED.fetch_add(new.saturating_sub(old) as u64, Ordering::Relaxed);
        }
        _ => {}
    }
}

fn signed(size: usize) -> i64 {
    size.try_into().unwrap_or(i64::MAX)
}

/// Counts live bytes until dropped.
pub struct LiveBytes(Session);

impl LiveBytes {
    pub fn begin() -> Self {
        LIVE.store(0, Ordering::Relaxed);
        Self(Session::begin(LIVE_BYTES))
    }

    /// Bytes allocated minus bytes freed since `begin`.
    pub fn live(&self) -> i64 {
        LIVE.load(Ordering::Relaxed)
    }
}

/// Counts allocations until dropped.
pub struct Allocations(Session);

impl Allocations {
    pub fn begin() -> Self {
        ALLOCATIONS.store(0, Ordering::Relaxed);
        ALLOCATED.store(0, Ordering::Relaxed);
        Self(Session::begin(EVERY_ALLOCATION))
    }

    /// Number of allocations since `begin`. Each reallocation counts as one.
    pub fn count(&self) -> u64 {
        ALLOCATIONS.load(Ordering::Relaxed)
    }

    /// Bytes allocated since `begin`. A reallocation counts only the growth.
    pub fn bytes(&self) -> u64 {
        ALLOCATED.load(Ordering::Relaxed)
    }
}

/// Enables one counting mode until dropped. Sessions must not overlap.
struct Session;

impl Session {
    fn begin(mode: u8) -> Self {
        let before = MODE.swap(mode, Ordering::SeqCst);
        assert!(before == NOTHING, "counting sessions must not overlap");
        Self
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        MODE.store(NOTHING, Ordering::SeqCst);
    }
}

const NOTHING: u8 = 0;
const LIVE_BYTES: u8 = 1;
const EVERY_ALLOCATION: u8 = 2;
