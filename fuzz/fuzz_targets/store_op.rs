//! The libFuzzer entry point of the `store_op` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::store_op(data));
