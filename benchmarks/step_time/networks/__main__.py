from benchmarks.support.command import main

if __name__ == "__main__":
    main("step_time.networks", "long_links", "sharded_step_time")
