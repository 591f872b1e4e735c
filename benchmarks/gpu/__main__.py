from benchmarks.support.command import main

if __name__ == "__main__":
    main("gpu", "steps", "memory")
