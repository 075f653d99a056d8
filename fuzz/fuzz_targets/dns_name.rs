//! The libFuzzer entry point of the `dns_name` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::dns_name(data));
