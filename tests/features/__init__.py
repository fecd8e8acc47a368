"""The main tests of each feature. All of them are in the short run, unless real or slow."""
