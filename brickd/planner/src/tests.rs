//! Runs the planner and the registry's commands on a model of a pool. Its data is a fluid that goes to the
//! replica sets by the space of their disks, and each copy takes the time of its size.

mod figures;
mod model;
mod properties;
