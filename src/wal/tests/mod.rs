//! The log over memory: crashes of every kind, damage of every bit.

mod basics;
mod cold;
mod crashes;
mod damage;
mod directory;
mod faults;
mod front;
mod fuzz;
mod golden;
mod harness;
mod inspect;
mod interleavings;
mod jobs;
mod pages;
mod pool;
mod properties;
mod repair;
mod runs;
mod shadow;
mod times;
mod units;
mod unsynced;
mod verify;
mod volumes;
