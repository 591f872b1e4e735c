"""Elastic training for the Trainer of transformers. Start with callback.py.

relaxc doesn't depend on transformers, so only `relaxc.ElasticCallback` and `relaxc.last_checkpoint` import this
package. internals.py has all private names of Trainer that it uses.
"""
