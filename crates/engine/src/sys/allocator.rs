//! Settings of the C library's memory allocator.

/// From now on, makes the allocator return large blocks to the kernel when they are freed.
///
/// glibc does so at first, but raises its thresholds to the largest block freed so far. Closing a sled database frees
/// a page table of 4 MiB, after which each thread's arena keeps up to 8 MiB, and the mostly unused page tables of later
/// databases become resident. Fixed thresholds cost page faults for large buffers, so only a process that reopens
/// databases should call this.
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
