//! High availability: the Raft store under simulation, and clusters of real servers under faults.

mod backup;
mod boot;
mod ca_rotation;
mod chains;
mod diagnosis;
mod disks;
mod etcd;
mod failover;
mod faults;
mod history;
mod operation;
mod races;
mod revocation;
mod servers;
mod simulation;
mod swappers;
mod witness;
