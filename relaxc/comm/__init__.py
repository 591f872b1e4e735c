"""Process groups, collectives and failure detection. A module belongs here if it needs no plan to communicate."""
