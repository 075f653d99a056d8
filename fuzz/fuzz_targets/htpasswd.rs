//! The libFuzzer entry point of the `htpasswd` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::htpasswd(data));
