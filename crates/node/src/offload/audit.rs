//! The audit of a lane's tasks.

use super::Tasks;
use crate::audit::Audit;

impl Tasks {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self { started: _, readers, last_number: _ } = self;
        readers.values().for_each(|it| audit.waits_without_deadline(it.origin, it.id));
    }
}
