//! Settings of the C library's memory allocator.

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
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        /// glibc's default for `M_MMAP_THRESHOLD` and `M_TRIM_THRESHOLD`.
        const THRESHOLD_BYTES: libc::c_int = 128 * 1024;
        // SAFETY: the call takes no pointers, and glibc itself changes these thresholds while other threads allocate.
        if unsafe { libc::mallopt(parameter, THRESHOLD_BYTES) } == 0 {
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
