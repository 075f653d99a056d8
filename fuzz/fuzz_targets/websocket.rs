//! The libFuzzer entry point of the `websocket` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::websocket(data));
