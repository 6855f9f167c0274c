//! Stands in for the interpreter in builds without the feature `wasm`.

use super::{Call, Sink};
use crate::JobError;
use crate::engine::progress::Progress;

#[derive(Clone)]
pub(crate) enum Module {}

impl Module {
    pub(super) fn new(name: &str, _: &'static str, _: &[u8]) -> Result<Self, JobError> {
        Err(JobError::Refused(format!("{name} needs a build of atoll with the feature `wasm`")))
    }

    pub(crate) fn run(
        &self,
        _: &Progress,
        _: &mut Sink<'_>,
        _: impl FnOnce(&mut Call<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        match *self {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wasm_without_the_feature_is_refused() {
        let error = Module::new("f.wat", "map", b"(module)").err().unwrap().to_string();
        assert_eq!(error, "job refused: f.wat needs a build of atoll with the feature `wasm`");
    }
}
