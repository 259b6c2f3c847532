//! Allocates devices for claims on one node: all requests are satisfied, or none.
//!
//! A backtracking search that stops at the first solution. Candidates are tried in order, and within a request only
//! combinations, not permutations. Upstream counterpart: `staging/src/k8s.io/dynamic-resource-allocation/structured`.

use std::collections::{BTreeMap, HashMap, HashSet};

use sampan_api::Quantity;

use super::capacity::{self, Amounts};
use super::offer::{Device, Id, Pool, State, View};
use super::request::{ClaimRequests, Count, DeviceSelectors, SubRequest};
use crate::node_info::NodeInfo;

/// Max devices per claim.
const DEVICES_MAX: usize = 32;
/// Max candidates tried for one pod on one node. Unlike a timeout, a count gives the same result on every machine.
const STEPS_MAX: usize = 200_000;

/// Max claims plus devices of one pod: the search recurses for each.
const DEPTH_MAX: usize = 256;

/// The devices and capacity allocated to other claims.
#[derive(Debug, Default)]
pub(super) struct AllocatedDevices<'a> {
    pub whole: HashSet<Id<'a>>,
    pub shares: HashMap<Id<'a>, Amounts>,
}

impl AllocatedDevices<'_> {
    fn has_any(&self, id: &Id<'_>) -> bool {
        self.whole.contains(id) || self.shares.contains_key(id)
    }
}

/// An unallocated claim, with its name for messages.
#[derive(Debug, Clone)]
pub(super) struct UnallocatedClaim<'a> {
    pub name: String,
    pub wish: &'a ClaimRequests,
}

/// One device for one request of a claim.
#[derive(Debug, Clone)]
pub(super) struct Pick<'a> {
    pub request: usize,
    /// Index of the subrequest; 0 is the most preferred.
    pub rank: usize,
    pub choice: &'a SubRequest,
    pub device: &'a Device,
    pub id: Id<'a>,
    /// The capacity consumed of a shared device.
    pub share: Amounts,
    pool: usize,
}

/// The selectors of each class, by name.
pub(super) type Classes<'a> = HashMap<&'a str, &'a DeviceSelectors>;

/// Why the search ends without a solution.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Stop {
    /// The claim would exceed its device limit; an earlier request may still be satisfied with fewer.
    TooMany,
    Failed(String),
}

type SearchOutcome = Result<bool, Stop>;

/// The search's position in the claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct SearchPosition {
    claim: usize,
    request: usize,
    choice: usize,
}

struct Search<'a> {
    jobs: &'a [UnallocatedClaim<'a>],
    pools: &'a [Pool<'a>],
    classes: &'a Classes<'a>,
    taken: &'a AllocatedDevices<'a>,
    /// The pools with devices that are accessible from the node.
    views: Vec<(usize, View<'a>)>,
    /// By claim.
    picks: Vec<Vec<Pick<'a>>>,
    /// Cached selector results, by subrequest and device.
    suits: HashMap<(SearchPosition, Id<'a>), bool>,
    /// The matching devices of each subrequest with `allocationMode: All`.
    all: HashMap<SearchPosition, Vec<(usize, &'a Device)>>,
    /// Each pool's remaining counters, not counting the current picks.
    spare: HashMap<usize, BTreeMap<(&'a str, &'a str), Quantity>>,
    steps: usize,
}

/// The devices for each claim; `None` if the node cannot provide them, or an error if a request is invalid.
pub(super) fn search<'a>(
    node: &NodeInfo,
    jobs: &'a [UnallocatedClaim<'a>],
    pools: &'a [Pool<'a>],
    classes: &'a Classes<'a>,
    taken: &'a AllocatedDevices<'a>,
) -> Result<Option<Vec<Vec<Pick<'a>>>>, String> {
    let views = pools.iter().enumerate();
    let mut search = Search {
        jobs,
        pools,
        classes,
        taken,
        views: views
            .filter_map(|(index, pool)| Some((index, pool.on(node)?)))
            .collect(),
        picks: vec![Vec::new(); jobs.len()],
        suits: HashMap::new(),
        all: HashMap::new(),
        spare: HashMap::new(),
        steps: 0,
    };
    match search.prepare().and_then(|()| search.claim(0)) {
        Ok(true) => Ok(Some(search.picks)),
        Ok(false) | Err(Stop::TooMany) => match search
            .views
            .iter()
            .any(|view| view.1.state == State::Invalid)
        {
            true => Err("invalid resource pools were encountered".to_owned()),
            false => Ok(None),
        },
        Err(Stop::Failed(why)) => Err(why),
    }
}

impl<'a> Search<'a> {
    fn choice(&self, spot: SearchPosition) -> &'a SubRequest {
        &self.jobs[spot.claim].wish.requests[spot.request][spot.choice]
    }

    /// Resolves `allocationMode: All`, and checks the device limit of each claim.
    fn prepare(&mut self) -> Result<(), Stop> {
        for (claim, job) in self.jobs.iter().enumerate() {
            let mut least = 0_usize;
            for (request, choices) in job.wish.requests.iter().enumerate() {
                let mut counts = Vec::new();
                for choice in 0..choices.len() {
                    let spot = SearchPosition {
                        claim,
                        request,
                        choice,
                    };
                    counts.push(self.count(spot)?);
                }
                least = least.saturating_add(counts.into_iter().min().unwrap_or(0));
            }
            if least > DEVICES_MAX {
                return Err(Stop::Failed(format!(
                    "claim {}: number of requested devices {least} exceeds the claim limit of {DEVICES_MAX}",
                    job.name
                )));
            }
        }
        Ok(())
    }

    /// How many devices a subrequest needs.
    fn count(&mut self, spot: SearchPosition) -> Result<usize, Stop> {
        let choice = self.choice(spot);
        if let Count::Exactly(count) = choice.count {
            return Ok(count);
        }
        let mut all = Vec::new();
        for view in 0..self.views.len() {
            let (pool, state) = (self.views[view].0, self.views[view].1.state);
            let why = match state {
                State::Usable => None,
                State::Incomplete => Some("being updated"),
                State::Invalid => Some("invalid"),
            };
            if let Some(why) = why {
                let pool = &self.pools[pool];
                return Err(Stop::Failed(format!(
                    "claim {}, request {}: asks for all devices, but resource pool {}/{} is currently {why}",
                    self.jobs[spot.claim].name, choice.name, pool.driver, pool.name
                )));
            }
            for device in self.views[view].1.devices.clone() {
                if self.suits(spot, pool, device)? && self.share(choice, pool, device).is_some() {
                    all.push((pool, device));
                }
            }
        }
        let count = all.len();
        self.all.insert(spot, all);
        Ok(count)
    }

    /// Allocates this claim and the following ones.
    fn claim(&mut self, claim: usize) -> SearchOutcome {
        if claim + self.all_picks().count() > DEPTH_MAX {
            return Err(Stop::Failed(format!(
                "a pod cannot be given more than {DEPTH_MAX} claims and devices together"
            )));
        }
        match claim < self.jobs.len() {
            true => self.request(claim, 0),
            false => Ok(true),
        }
    }

    /// Allocates this request and the following ones, and then the remaining claims.
    fn request(&mut self, claim: usize, request: usize) -> SearchOutcome {
        let Some(choices) = self.jobs[claim].wish.requests.get(request) else {
            // The next claim's device limit does not depend on this claim.
            return match self.claim(claim + 1) {
                Err(Stop::TooMany) => Ok(false),
                found => found,
            };
        };
        let mut too_many = true;
        for choice in 0..choices.len() {
            let spot = SearchPosition {
                claim,
                request,
                choice,
            };
            match self.device(spot, 0, (0, 0)) {
                Err(Stop::TooMany) => {}
                Ok(false) => too_many = false,
                found => return found,
            }
        }
        match too_many {
            true => Err(Stop::TooMany),
            false => Ok(false),
        }
    }

    /// Allocates the subrequest's device with this number, and everything after it. Candidates start at `from`, a pool
    /// and a device index.
    fn device(
        &mut self,
        spot: SearchPosition,
        number: usize,
        from: (usize, usize),
    ) -> SearchOutcome {
        let choice = self.choice(spot);
        let count = match choice.count {
            Count::Exactly(count) => count,
            Count::All => match self.all.get(&spot).map_or(0, Vec::len) {
                0 => return Ok(false),
                count => count,
            },
        };
        if number >= count {
            return self.request(spot.claim, spot.request + 1);
        }
        if (self.picks[spot.claim].len() + count).saturating_sub(number) > DEVICES_MAX {
            return Err(Stop::TooMany);
        }
        if choice.count == Count::All {
            let (pool, device) = self.all[&spot][number];
            return self.try_one(spot, number, pool, device, (0, 0));
        }
        if number == 0 && count > 1 && !self.are_enough(spot, count)? {
            return Ok(false);
        }
        for view in from.0..self.views.len() {
            let first = if view == from.0 { from.1 } else { 0 };
            for at in first..self.views[view].1.devices.len() {
                let (pool, device) = (self.views[view].0, self.views[view].1.devices[at]);
                if self.suits(spot, pool, device)?
                    && self.try_one(spot, number, pool, device, (view, at + 1))?
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// With too few candidates, every subset would be tried in vain.
    fn are_enough(&mut self, spot: SearchPosition, count: usize) -> SearchOutcome {
        let mut found = 0;
        for view in 0..self.views.len() {
            for at in 0..self.views[view].1.devices.len() {
                let (pool, device) = (self.views[view].0, self.views[view].1.devices[at]);
                found += usize::from(
                    self.suits(spot, pool, device)? && self.available(spot, pool, device).is_some(),
                );
                if found == count {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Picks the device if it is available, and backtracks if that leads to no solution.
    fn try_one(
        &mut self,
        spot: SearchPosition,
        number: usize,
        pool: usize,
        device: &'a Device,
        next: (usize, usize),
    ) -> SearchOutcome {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return Err(Stop::Failed(
                "gave up trying to allocate devices".to_owned(),
            ));
        }
        let choice = self.choice(spot);
        let Some(share) = self.available(spot, pool, device) else {
            return Ok(false);
        };
        let pick = Pick {
            request: spot.request,
            rank: spot.choice,
            choice,
            device,
            id: self.pools[pool].id(device),
            share,
            pool,
        };
        if !self.is_allowed(spot.claim, &pick) {
            if choice.count == Count::All {
                return Err(Stop::Failed(format!(
                    "claim {}, request {}: cannot add device {}/{}/{} because a claim constraint would not be satisfied",
                    self.jobs[spot.claim].name,
                    choice.name,
                    pick.id.driver,
                    pick.id.pool,
                    pick.id.device
                )));
            }
            return Ok(false);
        }
        self.picks[spot.claim].push(pick);
        let found = self.device(spot, number + 1, next);
        if found != Ok(true) {
            self.picks[spot.claim].pop();
        }
        found
    }

    /// Whether the device matches the selectors of the class and the request.
    fn suits(
        &mut self,
        spot: SearchPosition,
        pool: usize,
        device: &'a Device,
    ) -> Result<bool, Stop> {
        let id = self.pools[pool].id(device);
        if let Some(known) = self.suits.get(&(spot, id)) {
            return Ok(*known);
        }
        let choice = self.choice(spot);
        let of_class = match self.classes.get(choice.class.as_str()) {
            Some(class) => class.match_device(device, &format!("class {}", choice.class)),
            None => Ok(false),
        };
        let of_claim = || {
            let claim = format!("claim {}", self.jobs[spot.claim].name);
            choice.rules.match_device(device, &claim)
        };
        let suits = of_class.and_then(|matches| Ok(matches && of_claim()?));
        let suits = suits.map_err(Stop::Failed)?;
        self.suits.insert((spot, id), suits);
        Ok(suits)
    }

    fn all_picks(&self) -> impl Iterator<Item = &Pick<'a>> {
        self.picks.iter().flatten()
    }

    /// The capacity that would be consumed, empty for an exclusive device; `None` if the device is not available.
    fn available(
        &mut self,
        spot: SearchPosition,
        pool: usize,
        device: &'a Device,
    ) -> Option<Amounts> {
        let choice = self.choice(spot);
        let id = self.pools[pool].id(device);
        if !self.pools[pool]
            .taints(device)
            .all(|taint| choice.tolerates(taint))
        {
            return None;
        }
        if choice.admin {
            // Admin access ignores other claims, but picks a device only once per claim.
            let again = self.picks[spot.claim].iter().any(|pick| pick.id == id);
            return (!again || device.allows_many).then(Amounts::new);
        }
        let picked = self.all_picks().any(|pick| pick.id == id);
        if self.taken.whole.contains(&id) || (picked && !device.allows_many) {
            return None;
        }
        let share = self.share(choice, pool, device)?;
        let share = self.has_counters(pool, device).then_some(share)?;
        Some(if device.allows_many {
            share
        } else {
            Amounts::new()
        })
    }

    /// The capacity that the subrequest consumes, if enough is left.
    fn share(&self, choice: &SubRequest, pool: usize, device: &'a Device) -> Option<Amounts> {
        let share = capacity::consumed(&choice.capacity, &device.capacity)?;
        let id = self.pools[pool].id(device);
        let mut sum = share.clone();
        let picked = self.all_picks().filter(|pick| pick.id == id);
        let picked = picked.map(|pick| &pick.share);
        for other in self.taken.shares.get(&id).into_iter().chain(picked) {
            capacity::add(&mut sum, other);
        }
        let fits = |(name, amount): (&String, &Quantity)| {
            let capacity = device.capacity.get(name);
            capacity.is_none_or(|capacity| *amount <= capacity.value)
        };
        sum.iter().all(fits).then_some(share)
    }

    /// Whether the device satisfies the claim's constraints together with those already picked.
    fn is_allowed(&self, claim: usize, pick: &Pick<'a>) -> bool {
        self.jobs[claim].wish.constraints.iter().all(|constraint| {
            let others = self.picks[claim].iter();
            let others = others.map(|other| (other.choice, other.device, other.id.driver));
            constraint.allows(pick.choice, pick.device, pick.id.driver, others)
        })
    }

    /// Whether the pool's counters cover the device: overlapping partitions of one device cannot all be allocated.
    fn has_counters(&mut self, pool: usize, device: &'a Device) -> bool {
        let id = self.pools[pool].id(device);
        let counts_already = self.taken.has_any(&id) || self.all_picks().any(|pick| pick.id == id);
        if device.consumes.is_empty() || (device.allows_many && counts_already) {
            return true;
        }
        if !self.spare.contains_key(&pool) {
            let spare = spare(&self.pools[pool], self.taken);
            self.spare.insert(pool, spare);
        }
        let mut left = self.spare[&pool].clone();
        let mut seen = HashSet::new();
        let of_pool = self.all_picks();
        let of_pool = of_pool.filter(|pick| pick.pool == pool && !pick.choice.admin);
        for pick in of_pool {
            if seen.insert(pick.id) && !self.taken.has_any(&pick.id) {
                subtract(&mut left, pick.device);
            }
        }
        subtract(&mut left, device);
        let mut names = device.consumes.iter().flat_map(|(set, amounts)| {
            let names = amounts.keys();
            names.map(move |name| (set.as_str(), name.as_str()))
        });
        names.all(|name| left.get(&name).is_some_and(|left| !left.is_negative()))
    }
}

/// A pool's counters, less what the allocated devices consume.
fn spare<'a>(
    pool: &Pool<'a>,
    taken: &AllocatedDevices<'_>,
) -> BTreeMap<(&'a str, &'a str), Quantity> {
    let mut left = pool.counters();
    for device in pool.devices() {
        if taken.has_any(&pool.id(device)) {
            subtract(&mut left, device);
        }
    }
    left
}

fn subtract<'a>(left: &mut BTreeMap<(&'a str, &'a str), Quantity>, device: &'a Device) {
    for (set, amounts) in &device.consumes {
        for (name, amount) in amounts {
            if let Some(left) = left.get_mut(&(set.as_str(), name.as_str())) {
                *left = *left - *amount;
            }
        }
    }
}
