//! A simulation of the lease protocol, with the real rules of [`skep_model::lease`] and [`Standby`].
//!
//! Messages are lost, delayed and reordered, links are cut, clocks drift, nodes restart, and deposed leaders go on with
//! their jobs after long pauses. A failover may begin at any moment, as if the primary node were wrongly taken for dead.
//! The old task must never write after a failover is complete. And once the primary node is lost for good, the failover
//! must complete when the faults end, however often it was interrupted.

use crate::dice::Dice;
use skep_model::id::NodeId;
use skep_model::lease::{EXPIRY_WAIT, HeldLease, LeaseTerms, RENEWAL_INTERVAL, WitnessTerms, WitnessedLease};
use skep_model::standby::{FailoverCause, FailoverStep, LeaseState, Standby};
use std::collections::BTreeMap;
use std::time::Duration;

const STEP: Duration = Duration::from_millis(100);
const STEPS: u32 = 6000;
/// How long faults go on after the primary node is lost for good, and how long the failover may take afterwards. That
/// covers the longest pause of a leader, and the expiry of the leases.
const STEPS_WITH_FAULTS: u32 = 300;
const STEPS_TO_COMPLETE: u32 = 900;
/// The protocol assumes that the holder stops its task within a second.
const FREEZE_DELAY: Duration = Duration::from_secs(1);
/// The protocol assumes that the rates of clocks differ by 5 % at most.
const DRIFT_PER_MILLE: u32 = 24;
const LEADERS: usize = 2;
const WITNESSES: [&str; 2] = ["two", "three"];
/// The grantors are numbered: first the managers, then the nodes that can keep the standby.
const GRANTORS: usize = LEADERS + WITNESSES.len();

/// A planted bug, which the simulation must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseBug {
    CountFromArrival,
    LeaderReadsOldStore,
    SkipLeaderWait,
    SkipWitnessWait,
    WitnessForgetsGrant,
    WitnessAcceptsOldTerms,
    HolderForgetsLease,
    HolderAcceptsOldTerms,
    TrustLeaseOfOldEpoch,
    ClocksDriftTooFar,
    /// Harms only the completion of a failover: see [`run_with_lost_primary`].
    CancelEndsLease,
    /// Only freezes a healthy task: see [`run_with_one_grantor`].
    OnlyLeadersRenew,
}

impl LeaseBug {
    /// The bugs that let the old task write.
    pub const ALL: [Self; 10] = [
        Self::CountFromArrival,
        Self::LeaderReadsOldStore,
        Self::SkipLeaderWait,
        Self::SkipWitnessWait,
        Self::WitnessForgetsGrant,
        Self::WitnessAcceptsOldTerms,
        Self::HolderForgetsLease,
        Self::HolderAcceptsOldTerms,
        Self::TrustLeaseOfOldEpoch,
        Self::ClocksDriftTooFar,
    ];
}

enum Message {
    /// The holder's challenge, with the time that it keeps for the connection.
    Challenge {
        grantor: usize,
        at: Duration,
    },
    Grant {
        grantor: usize,
        at: Duration,
    },
    Terms(LeaseTerms),
    TermsEnforced {
        epoch: u64,
    },
    WitnessTerms {
        witness: usize,
        terms: WitnessTerms,
        leader: usize,
    },
    Fenced {
        leader: usize,
        epoch: u64,
        remaining: Duration,
    },
}

#[derive(Default)]
struct Leader {
    /// The standby as this manager last read it.
    seen: Standby,
    paused_until: Duration,
    /// In a failover: when the leaders' renewals and those of the witness have expired, by this manager's clock.
    leader_lease_ends: Option<Duration>,
    witness_lease_ends: Option<Duration>,
}

struct World {
    dice: Dice,
    bug: Option<LeaseBug>,
    now: Duration,
    /// The rate of each grantor's clock, and last the holder's, in thousandths.
    rates: [u32; GRANTORS + 1],
    /// Whether the link between each grantor and the holder is cut.
    is_cut: [bool; GRANTORS],
    in_flight: BTreeMap<(Duration, u64), Message>,
    sent: u64,
    store: Standby,
    is_promoted: bool,
    holder: HeldLease,
    witnesses: [Option<WitnessedLease>; WITNESSES.len()],
    leaders: [Leader; LEADERS],
    has_faults: bool,
    is_primary_lost: bool,
}

/// Runs one seed, and returns whether a failover was completed.
///
/// # Errors
/// The old task could write after the failover.
pub fn run(seed: u64, bug: Option<LeaseBug>) -> Result<bool, String> {
    let mut world = World::new(seed, bug);
    for _ in 0..STEPS {
        world.inject_faults();
        world.step();
        if world.is_promoted && world.task_may_write() {
            return Err(format!("seed {seed}: the old task writes at {:?}, after the failover", world.now));
        }
    }
    Ok(world.is_promoted)
}

/// Checks that the task keeps running while only the leaders, or only the standby's node, can reach it.
///
/// # Errors
/// The lease was not set up, or the task was frozen.
pub fn run_with_one_grantor(seed: u64, bug: Option<LeaseBug>) -> Result<(), String> {
    let mut world = World { has_faults: false, ..World::new(seed, bug) };
    for step in 0..STEPS {
        world.step();
        if world.store.lease == LeaseState::Enforced {
            let are_leaders_cut = (step / 1000).is_multiple_of(2);
            world.is_cut = std::array::from_fn(|grantor| (grantor < LEADERS) == are_leaders_cut);
        }
        if !world.holder.permits_running(world.clock(GRANTORS)) {
            return Err(format!("seed {seed}: the task is frozen at {:?}", world.now));
        }
    }
    if world.store.lease == LeaseState::Enforced { Ok(()) } else { Err(format!("seed {seed}: there is no lease")) }
}

/// Loses the primary node for good while its lease is enforced, and interrupts the failover. Returns whether the lease
/// was ever enforced, without which no failover is promised.
///
/// # Errors
/// The failover is not complete although the faults have ended.
pub fn run_with_lost_primary(seed: u64, bug: Option<LeaseBug>) -> Result<bool, String> {
    let mut world = World::new(seed, bug);
    for _ in 0..STEPS {
        if world.store.lease == LeaseState::Enforced {
            world.is_primary_lost = true;
            break;
        }
        world.inject_faults();
        world.step();
    }
    if !world.is_primary_lost {
        return Ok(false);
    }
    for step in 0..STEPS_WITH_FAULTS + STEPS_TO_COMPLETE {
        world.has_faults = step < STEPS_WITH_FAULTS;
        if world.store.lease == LeaseState::Enforced {
            world.store.failover = Some(FailoverCause::Automatic);
        }
        if world.has_faults {
            world.inject_faults();
        }
        world.step();
    }
    if world.is_promoted { Ok(true) } else { Err(format!("seed {seed}: the failover has not completed")) }
}

impl World {
    fn new(seed: u64, bug: Option<LeaseBug>) -> Self {
        let mut dice = Dice::new(seed, "leases");
        let drift = if bug == Some(LeaseBug::ClocksDriftTooFar) { 10 * DRIFT_PER_MILLE } else { DRIFT_PER_MILLE };
        Self {
            rates: std::array::from_fn(|_| if dice.chance(500) { 1000 - drift } else { 1000 + drift }),
            dice,
            bug,
            now: FREEZE_DELAY,
            is_cut: [false; GRANTORS],
            in_flight: BTreeMap::new(),
            sent: 0,
            store: Standby { node: WITNESSES[0].into(), epoch: 1, lease: LeaseState::Requested, ..Standby::default() },
            is_promoted: false,
            holder: HeldLease::default(),
            witnesses: Default::default(),
            leaders: Default::default(),
            has_faults: true,
            is_primary_lost: false,
        }
    }

    fn has(&self, bug: LeaseBug) -> bool {
        self.bug == Some(bug)
    }

    fn clock(&self, machine: usize) -> Duration {
        self.now * self.rates[machine] / 1000
    }

    fn task_may_write(&self) -> bool {
        self.holder.permits_running((self.now - FREEZE_DELAY) * self.rates[GRANTORS] / 1000)
    }

    fn send(&mut self, message: Message) {
        let delay_ms = match self.dice.below(100) {
            0..5 if self.has_faults => return,
            5..10 if self.has_faults => self.dice.between(0, 60_000),
            _ => self.dice.between(0, 200),
        };
        self.sent += 1;
        self.in_flight.insert((self.now + Duration::from_millis(delay_ms), self.sent), message);
    }

    fn inject_faults(&mut self) {
        let grantor = self.dice.below(GRANTORS);
        let witness = self.dice.below(WITNESSES.len());
        match self.dice.below(3000) {
            0..20 => self.is_cut[grantor] = !self.is_cut[grantor],
            20..30 => {
                let pause = Duration::from_millis(self.dice.between(0, 40_000));
                self.leaders[grantor % LEADERS].paused_until = self.now + pause;
            }
            30..70 => {
                let started_at = if self.has(LeaseBug::WitnessForgetsGrant) {
                    Duration::ZERO
                } else {
                    self.clock(LEADERS + witness)
                };
                let restarted =
                    self.witnesses[witness].take().map(|lease| WitnessedLease::new(lease.terms, started_at));
                self.witnesses[witness] = restarted;
            }
            70..72 if self.has(LeaseBug::HolderForgetsLease) => self.holder = HeldLease::default(),
            70..72 => self.holder.valid_until = Duration::ZERO,
            _ if self.is_promoted => {}
            72..82 if self.store.failover.is_some() => self.interrupt_failover(),
            _ if self.store.failover.is_some() || self.is_primary_lost => {}
            82..100 if self.store.lease == LeaseState::Enforced => self.store.failover = Some(FailoverCause::Automatic),
            100..115 => {
                let lease = self.store.lease;
                self.store.node = WITNESSES[witness].into();
                self.store.begin_epoch();
                if self.has(LeaseBug::TrustLeaseOfOldEpoch) {
                    self.store.lease = lease;
                }
            }
            _ => {}
        }
    }

    /// The primary node returns, a lost one for only a moment. Or an attempt fails, as when the standby's node reboots.
    fn interrupt_failover(&mut self) {
        let is_back = !self.is_primary_lost || self.dice.chance(500);
        if self.store.failover_step(is_back) == Some(FailoverStep::Execute) {
            self.leaders.iter_mut().for_each(|leader| leader.witness_lease_ends = None);
            return;
        }
        self.store.cancel_failover();
        if self.has(LeaseBug::CancelEndsLease) {
            self.store.begin_epoch();
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        while let Some(due) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let message = due.remove();
            self.deliver(message);
        }
        let is_due = self.now.as_millis().is_multiple_of(RENEWAL_INTERVAL.as_millis());
        for grantor in (0..GRANTORS).filter(|_| is_due) {
            if !self.is_cut[grantor] && !self.is_primary_lost {
                self.send(Message::Challenge { grantor, at: self.clock(GRANTORS) });
            }
        }
        for leader in 0..LEADERS {
            if self.leaders[leader].paused_until <= self.now {
                self.run_leader_jobs(leader, is_due);
            }
        }
    }

    /// Does what the jobs in `skep_replication::standbys` do. They act on what the manager last read, which can be old.
    fn run_leader_jobs(&mut self, number: usize, is_due: bool) {
        let clock = self.clock(number);
        let leader = &mut self.leaders[number];
        let has_expired = |ends: Option<Duration>| ends.is_some_and(|ends| ends <= clock);
        if has_expired(leader.leader_lease_ends) && has_expired(leader.witness_lease_ends) {
            self.is_promoted |= (leader.seen.epoch, leader.seen.failover) == (self.store.epoch, self.store.failover);
        }
        if is_due {
            let seen = leader.seen.clone();
            if seen.lease == LeaseState::Requested && seen.failover.is_none() && !self.is_cut[number] {
                self.send(Message::Terms(seen.lease_terms(false)));
                self.send(Message::Terms(seen.lease_terms(true)));
            }
            if seen.lease == LeaseState::Enforced && seen.failover.is_none() && !self.is_cut[number] {
                self.send(Message::Terms(seen.lease_terms(true)));
            }
            if let Some(witness) = WITNESSES.iter().position(|name| seen.node.as_str() == *name) {
                self.send(Message::WitnessTerms { witness, terms: seen.witness_terms(""), leader: number });
            }
        }
        if self.leaders[number].seen != self.store && self.dice.chance(300) {
            let wait = if self.has(LeaseBug::SkipLeaderWait) { Duration::ZERO } else { EXPIRY_WAIT };
            let leader_lease_ends = self.store.failover.map(|_| clock + wait);
            self.leaders[number] = Leader { seen: self.store.clone(), leader_lease_ends, ..Leader::default() };
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Grant { .. } | Message::Terms(_) if self.is_primary_lost => {}
            Message::Challenge { grantor, at } => {
                if self.decide_grant(grantor) {
                    self.send(Message::Grant { grantor, at });
                }
            }
            Message::Grant { grantor, at } => {
                let at = if self.has(LeaseBug::CountFromArrival) { self.clock(GRANTORS) } else { at };
                let node =
                    grantor.checked_sub(LEADERS).map_or_else(NodeId::default, |witness| WITNESSES[witness].into());
                self.holder.accept_renewal(&node, grantor < LEADERS, at);
            }
            Message::Terms(terms) => self.set_holder_terms(terms),
            Message::TermsEnforced { epoch } => {
                if (self.store.epoch, self.store.failover) == (epoch, None) {
                    self.store.lease = LeaseState::Enforced;
                }
            }
            Message::WitnessTerms { witness, terms, leader } => self.set_witness_terms(witness, terms, leader),
            Message::Fenced { leader, epoch, remaining } => {
                let remaining = if self.has(LeaseBug::SkipWitnessWait) { Duration::ZERO } else { remaining };
                let ends = self.clock(leader) + remaining;
                if self.leaders[leader].seen.epoch == epoch {
                    self.leaders[leader].witness_lease_ends.get_or_insert(ends);
                }
            }
        }
    }

    fn decide_grant(&mut self, grantor: usize) -> bool {
        let clock = self.clock(grantor);
        match grantor.checked_sub(LEADERS) {
            Some(_) if self.has(LeaseBug::OnlyLeadersRenew) => false,
            Some(witness) => self.witnesses[witness].as_mut().is_some_and(|lease| lease.try_grant(clock)),
            None if self.has(LeaseBug::LeaderReadsOldStore) => self.leaders[grantor].seen.may_renew_lease(),
            None => self.leaders[grantor].paused_until <= self.now && self.store.may_renew_lease(),
        }
    }

    fn set_holder_terms(&mut self, terms: LeaseTerms) {
        let now = self.clock(GRANTORS);
        let LeaseTerms { epoch, is_enforced, .. } = terms;
        let mut lease = self.holder.clone();
        if self.has(LeaseBug::HolderAcceptsOldTerms) {
            lease.terms = terms;
        } else if lease.update_terms(terms).is_err() {
            return;
        }
        // The holder refuses terms that would freeze its task at once.
        if self.holder.permits_running(now) && !lease.permits_running(now) {
            return;
        }
        self.holder = lease;
        if is_enforced {
            self.send(Message::TermsEnforced { epoch });
        }
    }

    fn set_witness_terms(&mut self, witness: usize, terms: WitnessTerms, leader: usize) {
        let clock = self.clock(LEADERS + witness);
        let WitnessTerms { epoch, is_fenced, .. } = terms;
        let accepts_old_terms = self.has(LeaseBug::WitnessAcceptsOldTerms);
        let lease = self.witnesses[witness].get_or_insert_with(|| WitnessedLease::new(terms.clone(), clock));
        if accepts_old_terms {
            lease.terms = terms;
        } else if lease.update_terms(terms).is_err() {
            return;
        }
        let remaining = lease.remaining(clock);
        if is_fenced {
            self.send(Message::Fenced { leader, epoch, remaining });
        }
    }
}
