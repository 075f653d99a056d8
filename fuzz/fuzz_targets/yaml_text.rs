//! The libFuzzer entry point of the `yaml_text` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::yaml_text(data));
