//! What a job gets of its node.

mod cpus;
mod devices;
mod folders;
mod gpu_doctor;
mod gpu_use;
mod gpus;
mod image_files;
mod images;
mod limits;
mod nested;
mod shortage;
mod slices;
mod stock_linux;
