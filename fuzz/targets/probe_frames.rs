//! Fuzzes the frames that netd receives from other nodes through the tunnels.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|frame: &[u8]| {
    std::hint::black_box(skep_netd::probe_frames::decode_frame(frame));
});
