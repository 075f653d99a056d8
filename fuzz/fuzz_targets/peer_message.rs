//! The libFuzzer entry point of the `peer_message` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::peer_message(data));
