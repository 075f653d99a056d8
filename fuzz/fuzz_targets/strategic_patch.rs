//! The libFuzzer entry point of the `strategic_patch` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::strategic_patch(data));
