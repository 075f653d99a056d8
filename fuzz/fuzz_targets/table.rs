//! The libFuzzer entry point of the `table` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::table(data));
