//! The libFuzzer entry point of the `proxy_header` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::proxy_header(data));
