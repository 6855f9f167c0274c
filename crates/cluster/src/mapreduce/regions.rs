//! The regions in which a job may run and store its output: those that all its inputs allow.

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure};

use super::KEYSPACE;
use crate::catalog::Catalog;
use crate::catalog::balance::Kind;
use crate::catalog::region::{Region, RegionPolicy, list};
use crate::placement::usable_nodes;

/// What a job inherits from the region policies of its input keyspaces.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct MapReduceRegions {
    /// The policy of its output keyspace, which has only `only`.
    pub policy: RegionPolicy,
    /// The replicas of its output keyspace, if the regions have too few nodes for the default and
    /// the inputs have fewer too.
    pub replicas: Option<u32>,
}

impl MapReduceRegions {
    /// Derives it from the names of the input keyspaces.
    ///
    /// # Errors
    /// `InvalidArgument` if they allow no common region; `NotFound` for an input that is gone,
    /// unless the cluster has no regions.
    pub fn of<'a>(
        catalog: &Catalog,
        inputs: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, Failure> {
        let (mut policy, mut replicas) = (RegionPolicy::default(), 0);
        let has_regions = catalog.balance().regions().next().is_some();
        for name in inputs.into_iter().filter(|_| has_regions) {
            let id = catalog.require_keyspace(name)?.record.id;
            let Some(own) = catalog.region_policy(id).filter(|it| !it.only.is_empty()) else {
                continue;
            };
            let common = own.only.iter().filter(|it| policy.allows(Some(it))).cloned().collect();
            let others = std::mem::replace(&mut policy.only, common);
            if policy.only.is_empty() {
                let (own, others) = (list(&own.only), list(&others));
                let text = format!(
                    "job refused: keyspace {name} is stored only in {own}, other inputs only in \
                     {others}"
                );
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            replicas = replicas.max(catalog.replicas_wanted(id).unwrap_or_default());
        }
        let allowed = usable_nodes(catalog).into_iter().filter(|it| policy.allows(Some(it.0)));
        let is_small = (1..3).contains(&replicas) && allowed.map(|it| it.1).sum::<usize>() < 3;
        Ok(Self { policy, replicas: is_small.then_some(1) })
    }

    /// Takes the policies of the inputs if none was recorded: released clients record none.
    ///
    /// # Errors
    /// As [`Self::of`]: an input that is gone may have been restricted.
    pub fn or_of<'a>(
        self,
        catalog: &Catalog,
        inputs: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, Failure> {
        if !self.policy.is_empty() {
            return Ok(self);
        }
        Self::of(catalog, inputs)
    }

    pub(super) fn write(&self, w: &mut Writer) {
        self.policy.write(w);
        w.varint(self.replicas.unwrap_or(0).into());
    }

    pub(super) fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let policy = RegionPolicy::read(r)?;
        Ok(Self { policy, replicas: Some(r.varint_u32("replicas")?).filter(|it| *it != 0) })
    }

    /// Why a node in this region must not run tasks of the job, whose files would hold its data.
    #[must_use]
    pub fn obstacle(&self, region: Option<&Region>) -> Option<String> {
        (!self.policy.allows(region))
            .then(|| format!("the job's input is stored only in {}", list(&self.policy.only)))
    }

    /// The text that replaces errors, logs and skipped records, which may quote the input, while the
    /// records of jobs are stored in other regions.
    #[must_use]
    pub fn withheld(&self, catalog: &Catalog) -> Option<String> {
        let jobs = catalog.keyspace(KEYSPACE).and_then(|at| catalog.region_policy(at.record.id));
        (!jobs.unwrap_or(RegionPolicy::NONE).is_within(&self.policy)).then(|| {
            let only = list(&self.policy.only);
            format!("not recorded outside {only}; to record it: atoll keyspace place {KEYSPACE} --only {only}")
        })
    }
}
