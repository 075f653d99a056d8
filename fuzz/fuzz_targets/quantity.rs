//! The libFuzzer entry point of the `quantity` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::quantity(data));
