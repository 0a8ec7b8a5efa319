//! Settings of the C library's memory allocator.

use std::sync::atomic::{AtomicBool, Ordering};

static HAS_FIXED_THRESHOLDS: AtomicBool = AtomicBool::new(false);

/// Makes glibc's allocator keep returning large freed blocks to the kernel, by fixing its mmap and trim thresholds at
/// their defaults.
///
/// By default, glibc raises these thresholds to the largest block freed so far. Closing a sled database frees its 4 MiB
/// page table. After that, each thread's arena keeps up to 8 MiB of free memory, and the mostly unused page tables of
/// databases opened later become resident.
///
/// Fixed thresholds cause more page faults for large buffers, so only a process that reopens sled databases should call
/// this.
pub fn disable_dynamic_malloc_thresholds() {
    HAS_FIXED_THRESHOLDS.store(true, Ordering::SeqCst);
    set_thresholds(128 << 10);
}

/// Keeps the thresholds from rising to the size of a backup's packs, after which each arena would hold on to two of
/// them. Chunks and compressors stay below the limit, and so cause no page faults.
pub fn limit_malloc_thresholds() {
    if !HAS_FIXED_THRESHOLDS.swap(true, Ordering::SeqCst) {
        set_thresholds(4 << 20);
    }
}

fn set_thresholds(bytes: libc::c_int) {
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the call takes no pointers, and glibc itself changes these thresholds while other threads allocate.
        if unsafe { libc::mallopt(parameter, bytes) } == 0 {
            tracing::debug!(parameter, "cannot set a threshold of the memory allocator");
        }
    }
}

/// Returns the free pages of all arenas to the kernel. By itself, glibc returns only those at the end of an arena, so
/// each thread would keep the most that it has ever used.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointers, and locks each arena.
    unsafe {
        libc::malloc_trim(0);
    }
}
