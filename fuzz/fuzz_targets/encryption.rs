//! The libFuzzer entry point of the `encryption` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::encryption(data));
