from benchmarks.support.command import main

if __name__ == "__main__":
    main("scale", "ranks", "pairings", "large_run", "members")
