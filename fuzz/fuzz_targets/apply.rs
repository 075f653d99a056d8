//! The libFuzzer entry point of the `apply` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::apply(data));
