//! The libFuzzer entry point of the `label_selector` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::label_selector(data));
