from benchmarks.support.command import main

if __name__ == "__main__":
    main("step_time.steps", "links", "full_size", "processor_time", "overhead")
