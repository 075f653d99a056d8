//! The libFuzzer entry point of the `definition` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::definition(data));
