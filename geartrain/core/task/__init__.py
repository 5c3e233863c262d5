"""The training problem: `Task`, its batches, data loading, seeding and evaluation."""
