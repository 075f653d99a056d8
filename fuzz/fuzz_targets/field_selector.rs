//! The libFuzzer entry point of the `field_selector` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::field_selector(data));
